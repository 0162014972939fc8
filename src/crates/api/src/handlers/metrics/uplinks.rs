//! The metrics of this host's uplinks.

use super::{Page, Sample};
use arctic_api_types::responses::UplinkState;
use arctic_node::UplinkStatus;

pub(super) fn add(page: &mut Page, uplinks: &[UplinkStatus]) {
    let mut gauge = |name, help, value: fn(&UplinkStatus) -> Option<f64>| {
        page.add(name, "gauge", help, uplinks.iter().filter_map(|uplink| Some((labels(uplink), value(uplink)?))));
    };
    gauge("uplink_up", "Whether a peer responds through an uplink (1) or not (0).", |uplink| {
        (uplink.state != UplinkState::Untested).then(|| uplink.state.is_working().into())
    });
    gauge("uplink_degraded", "Whether an uplink flaps, loses packets or is throttled (1) or not (0).", |uplink| {
        Some(uplink.degradation.is_some().into())
    });
    gauge("uplink_preferred", "Whether an uplink carries the traffic that is not bonded (1) or not (0).", |uplink| {
        Some(uplink.is_preferred.into())
    });
    gauge("uplink_rtt_seconds", "Lowest smoothed RTT to a peer through an uplink, in seconds.", |uplink| {
        Some(uplink.paths.round_trip?.as_secs_f64())
    });
    gauge(
        "uplink_loss_ratio",
        "Share of the sessions' packets sent through an uplink that were lost in the last minute.",
        |uplink| uplink.loss(),
    );
    gauge("uplink_used_bytes", "Bytes that an uplink has carried since its last day of renewal.", |uplink| {
        Some(uplink.tally.bytes as f64)
    });
    gauge("uplink_allowance_bytes", "Bytes that an uplink may carry in a month.", |uplink| {
        Some(uplink.named.allowance_bytes? as f64)
    });
    let states = uplinks.iter().flat_map(|uplink| {
        UplinkState::ALL.map(|state| labelled(uplink, ("state", state.text()), (state == uplink.state).into()))
    });
    let help = "The state of an uplink, given by the state label of the sample whose value is 1.";
    page.add("uplink_state", "gauge", help, states);
    let rates = uplinks.iter().flat_map(|uplink| {
        let directed = ["sent", "received"].into_iter().zip(uplink.bits_per_second());
        directed.map(|(direction, bps)| labelled(uplink, ("direction", direction), bps as f64))
    });
    page.add("uplink_wire_bps", "gauge", "Current rate of an uplink's interface, in bits per second.", rates);
}

fn labels(uplink: &UplinkStatus) -> Vec<(&'static str, &str)> {
    vec![("uplink", &uplink.named.name), ("role", uplink.named.role.text())]
}

fn labelled<'a>(uplink: &'a UplinkStatus, label: (&'static str, &'a str), value: f64) -> Sample<'a> {
    ([labels(uplink), vec![label]].concat(), value)
}
