//! Chooses the services that get series of their own. Their number is limited for each restricted member, which could
//! otherwise flood the metrics of another host by creating services.

use arctic_core::model::{PeerId, Service};
use arctic_host::env::{ServiceTraffic, Traffic};
use std::collections::BTreeMap;

const ROWS_PER_RESTRICTED_MAX: usize = 16;

/// The labels `service` and `name`, the service, and its counters.
pub(super) type Row<'a> = ((String, &'a str), &'a Service, ServiceTraffic);

pub(super) fn labels<'a>(((id, name), ..): &'a Row) -> Vec<(&'static str, &'a str)> {
    vec![("service", id), ("name", name)]
}

/// Returns a row for each service of this host. A restricted member's services beyond the limit are summed in a row with its id.
pub(super) fn rows(own: PeerId, services: &[Service], mut traffic: Traffic) -> Vec<Row<'_>> {
    let (mut rows, mut counts, mut sums) = (vec![], BTreeMap::new(), BTreeMap::<PeerId, Row>::new());
    for service in services.iter().filter(|service| service.body.has_end(own)) {
        let (source, counters) = (service.body.source_peer_id, traffic.remove(&service.id).unwrap_or_default());
        let count = counts.entry(source).and_modify(|count| *count += 1).or_insert(1);
        if source == own || !source.is_restricted() || *count <= ROWS_PER_RESTRICTED_MAX {
            rows.push(((service.id.to_string(), service.body.name.as_str()), service, counters));
        } else {
            let empty = || ((source.to_string(), "further services"), service, ServiceTraffic::default());
            add(&mut sums.entry(source).or_insert_with(empty).2, counters);
        }
    }
    rows.into_iter().chain(sums.into_values()).collect()
}

fn add(sum: &mut ServiceTraffic, more: ServiceTraffic) {
    sum.carried.bytes_to_target += more.carried.bytes_to_target;
    sum.carried.bytes_to_source += more.carried.bytes_to_source;
    sum.opened += more.opened;
    sum.active += more.active;
    sum.tunnel_packets += more.tunnel_packets;
    sum.tunnel_repaired += more.tunnel_repaired;
    sum.tunnel_parity_bytes += more.tunnel_parity_bytes;
    more.tunnel_drops.into_iter().for_each(|(reason, count)| *sum.tunnel_drops.entry(reason).or_default() += count);
    more.refused.into_iter().for_each(|(reason, count)| *sum.refused.entry(reason).or_default() += count);
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{ServiceBody, ServiceId, UnixTime};

    #[test]
    fn a_branch_gets_few_rows_at_the_head_office_and_all_of_its_traffic_counts() {
        let (office, branch) = (PeerId::from_bytes([1; 16]), PeerId::from_bytes([2; 16]).restricted());
        let body = ServiceBody::plain("web", branch, office, UnixTime::from_secs(1));
        let services = Vec::from_iter((0..100).map(|n| Service {
            id: ServiceId::from_bytes([n; 16]),
            version: 1,
            body: body.clone(),
        }));
        let traffic =
            Traffic::from_iter(services.iter().map(|s| (s.id, ServiceTraffic { opened: 1, ..Default::default() })));
        for (host, count) in [(office, 17), (branch, 100)] {
            let rows = rows(host, &services, traffic.clone());
            assert_eq!((rows.len(), rows.iter().map(|row| row.2.opened).sum()), (count, 100u64));
        }
    }
}
