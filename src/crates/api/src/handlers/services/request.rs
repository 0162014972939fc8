//! Parses requests to create or update a service, and runs every check that does not need the store.

use crate::answer::invalid;
use arctic_api_types::requests::{self, Body, CreateService, UpdateService};
use arctic_core::model::{PeerId, Refused, ServiceBody, ServiceRecord, ServiceSettings, Transport, check_ends};

/// A request to create a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceRequest {
    pub(crate) target: String,
    pub(super) source: Option<String>,
    pub(super) settings: ServiceSettings,
}

impl ServiceRequest {
    pub(crate) fn read(body: &[u8]) -> Result<Self, Refused> {
        let request: CreateService = requests::parse(body)?;
        let settings = request.settings();
        Self::new(request.source_peer_id, request.target_peer_id, settings)
    }

    /// Returns the target peers, except for one whose id is malformed.
    pub(crate) fn targets(&self) -> impl Iterator<Item = PeerId> {
        self.target.parse().ok().into_iter().chain(self.settings.fallback_peer_ids.iter().flatten().copied())
    }

    pub(crate) fn new(source: Option<String>, target: String, settings: ServiceSettings) -> Result<Self, Refused> {
        check_together(&settings)?;
        let fallbacks = settings.fallback_peer_ids.iter().flatten().map(ToString::to_string);
        let targets: Vec<String> = std::iter::once(target.clone()).chain(fallbacks).collect();
        check_ends(source.as_ref(), &targets).map_err(|e| invalid(e.to_string()))?;
        Ok(Self { target, source, settings })
    }
}

pub(super) fn read_change(body: &[u8]) -> Result<ServiceSettings, Refused> {
    let body = Body::parse(body)?;
    if let Some(end) = ["target_peer_id", "source_peer_id"].into_iter().find(|end| body.has(end)) {
        return Err(invalid(format!("the {end} of a service cannot be changed"))
            .with_hint("delete the service and create a new one between the peers that you want"));
    }
    Ok(body.read_change::<UpdateService>()?.settings())
}

/// Returns the service with `settings` applied, and fails if the resulting fields contradict each other.
pub(super) fn changed(old: &ServiceRecord, settings: &ServiceSettings) -> Result<ServiceRecord, Refused> {
    let mut new = old.clone();
    settings.apply(&mut new.service.body, &mut new.options);
    check_together(&ServiceSettings::of(&new.body, &new.options))?;
    Ok(new)
}

fn check_together(settings: &ServiceSettings) -> Result<(), Refused> {
    settings.contradictions().next().map_or(Ok(()), |contradiction| Err(invalid(contradiction.to_string())))
}

/// Returns a copy of the updated service `new` in which the licensed features that `old` already uses are turned off,
/// so that only newly requested features are checked against the license. A changed bandwidth limit counts as newly
/// requested.
pub(super) fn newly_requested(old: &ServiceBody, new: &ServiceBody) -> ServiceBody {
    let kcp_stays = old.transport_type == Transport::Kcp;
    ServiceBody {
        transport_type: if kcp_stays { Transport::default() } else { new.transport_type },
        requires_interface: new.requires_interface && !old.requires_interface,
        fully_transparent: new.fully_transparent && !old.fully_transparent,
        bandwidth_limit_mbps: if old.bandwidth_limit_mbps == new.bandwidth_limit_mbps {
            0
        } else {
            new.bandwidth_limit_mbps
        },
        ..new.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Code, Rng, ServiceId, UnixTime};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    fn request(body: &str) -> Result<ServiceRequest, (Code, String)> {
        ServiceRequest::read(body.as_bytes()).map_err(|e| (e.code, e.text))
    }

    #[test]
    fn only_the_target_peer_is_required() {
        let r = request(r#"{"target_peer_id":"x"}"#).unwrap();
        assert_eq!((r.source, r.settings), (None, ServiceSettings::default()));
        assert_eq!(changed(&record(service()), &ServiceSettings::default()), Ok(record(service())));
        assert_eq!(request("{}").unwrap_err().0, Code::MissingField);
    }

    // accepts: 002-11
    #[test]
    fn rejects_invalid_or_contradictory_fields() {
        let code = |rest: &str| request(&format!(r#"{{"target_peer_id":"x",{rest}}}"#)).unwrap_err().0;
        assert_eq!(code(r#""fully_transparent":true"#), Code::InvalidRequest);
        assert_eq!(
            code(r#""fully_transparent":true,"requires_interface":true,"transport_type":"kcp""#),
            Code::InvalidRequest
        );
        assert_eq!(code(r#""desired_ipv4_cidr":"192.168.100.10/24""#), Code::InvalidRequest);
        assert_eq!(code(r#""transport_type":"udp""#), Code::InvalidTransport);
        assert_eq!(code(r#""bandwidth_limit_mbps":400001"#), Code::InvalidRequest);
        assert_eq!(code(r#""bandwidth_limit_mbps":-1"#), Code::InvalidRequest);
        assert_eq!(code(r#""bandwidth_limit":5"#), Code::InvalidRequest);
        for name in ["", "a b", "ä", "svc_x", "01ARZ3NDEKTSV4RRFFQ69G5FAV", &"x".repeat(64), "a;drop", "a'b"] {
            assert_eq!(code(&format!(r#""name":"{name}""#)), Code::InvalidRequest, "{name}");
        }
        for cidr in ["192.168.100.0/24", "192.168.100.255/24", "192.168.100.10", "127.0.0.1/8", "fd00::1/64", "x"] {
            let rest = format!(r#""requires_interface":true,"desired_ipv4_cidr":"{cidr}""#);
            assert_eq!(code(&rest), Code::InvalidCidr, "{cidr}");
        }
    }

    #[test]
    fn accepts_target_transport_interface_address_and_limit_together() {
        let r = request(
            r#"{"target_peer_id":"x","transport_type":"tcp","requires_interface":true,
                "desired_ipv4_cidr":"192.168.100.10/24","bandwidth_limit_mbps":1000}"#,
        )
        .unwrap();
        let made = changed(&record(service()), &r.settings).unwrap().service.body;
        assert_eq!(made.desired_ipv4_cidr, Some("192.168.100.10/24".parse().unwrap()));
        assert_eq!((made.bandwidth_limit_mbps, made.requires_interface), (1000, true));
    }

    fn service() -> ServiceBody {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (a, b) = (PeerId::mint(now, &mut rng), PeerId::mint(now, &mut rng));
        ServiceBody::plain("s", a, b, now)
    }

    fn record(body: ServiceBody) -> ServiceRecord {
        ServiceRecord::new(ServiceId::mint(body.created_at, &mut Rng::from_seed([1; 32])), body, Default::default())
    }

    fn patched(old: &ServiceBody, body: &Value) -> Result<ServiceBody, Code> {
        let settings = read_change(body.to_string().as_bytes()).map_err(|e| e.code)?;
        changed(&record(old.clone()), &settings).map(|new| new.service.body).map_err(|e| e.code)
    }

    #[test]
    fn an_update_is_validated_together_with_the_unchanged_fields() {
        let plain = service();
        let transparent = json!({"requires_interface": true, "fully_transparent": true});
        assert_eq!(patched(&plain, &json!({"fully_transparent": true})), Err(Code::InvalidRequest));
        let transparent = patched(&plain, &transparent).unwrap();
        for bad in [json!({"transport_type": "kcp"}), json!({"requires_interface": false})] {
            assert_eq!(patched(&transparent, &bad), Err(Code::InvalidRequest), "{bad}");
        }
        let addressed = patched(&transparent, &json!({"desired_ipv4_cidr": "192.168.100.10/24"})).unwrap();
        let bare = json!({"requires_interface": false, "fully_transparent": false});
        assert_eq!(patched(&addressed, &bare), Err(Code::InvalidRequest));
        let bare = json!({"requires_interface": false, "fully_transparent": false, "desired_ipv4_cidr": null});
        assert_eq!(patched(&addressed, &bare).unwrap(), plain);
        for bad in [
            json!({"name": null}),
            json!({"class": "urgent"}),
            json!({"class": 1}),
            json!({"bandwidth_limit_mbps": null}),
            json!({"transport_type": null}),
            json!({"target_peer_id": "x"}),
            json!({"source_peer_id": null}),
            json!({"id": "svc_x"}),
            json!({"bandwidth_limit_mbps": 1.5}),
            json!({"bandwidth_limit_mbps": "5"}),
            json!({"fully_transparent": "true"}),
            json!([]),
        ] {
            assert_eq!(patched(&plain, &bad), Err(Code::InvalidRequest), "{bad}");
        }
    }

    #[test]
    fn only_newly_requested_features_must_be_licensed() {
        let mut old = service();
        (old.transport_type, old.bandwidth_limit_mbps) = (Transport::Kcp, 5);
        let features =
            |new: &ServiceBody| arctic_cluster::license::features_of(&newly_requested(&old, new)).collect::<Vec<_>>();
        assert!(features(&ServiceBody { name: "renamed".into(), ..old.clone() }).is_empty());
        assert!(features(&ServiceBody { bandwidth_limit_mbps: 0, ..old.clone() }).is_empty());
        assert_eq!(features(&ServiceBody { bandwidth_limit_mbps: 9, ..old.clone() }), ["qos"]);
        assert_eq!(features(&ServiceBody { requires_interface: true, ..old.clone() }), ["macvlan"]);
    }

    proptest! {
        #[test]
        fn an_update_changes_only_the_fields_that_it_names(
            name in "[a-z]{1,8}", mbps in 0u32..400_000, interface: bool, which in 0usize..3,
        ) {
            let old = service();
            let (body, expected) = match which {
                0 => (json!({ "name": name }), ServiceBody { name, ..old.clone() }),
                1 => (json!({ "bandwidth_limit_mbps": mbps }), ServiceBody { bandwidth_limit_mbps: mbps, ..old.clone() }),
                _ => (
                    json!({ "requires_interface": interface }),
                    ServiceBody { requires_interface: interface, ..old.clone() },
                ),
            };
            prop_assert_eq!(patched(&old, &body), Ok(expected));
        }
    }
}
