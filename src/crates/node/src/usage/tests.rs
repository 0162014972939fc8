use super::*;
use arctic_api_types::responses::RowKind;
use arctic_core::model::{AccountPurpose, PeerId, Rng};
use std::net::{IpAddr, Ipv4Addr};

const TODAY: u64 = 500_000;
const HTTPS: &str = "tcp/443";

fn at(hour: u64) -> UnixTime {
    UnixTime::from_secs(hour * 3600)
}

fn address(n: u32) -> IpAddr {
    Ipv4Addr::from_bits(n.wrapping_mul(2_654_435_761)).into()
}

fn sample(flows: impl IntoIterator<Item = (u32, u32, u64)>) -> Period {
    let (mut period, peer) = (Period::default(), PeerId::mint(at(1), &mut Rng::from_seed([1; 32])));
    for (client, destination, bytes) in flows {
        period.accounts.add(
            Account {
                uplink: Some("lte0".into()),
                ..Account::of(peer, address(client), address(destination), HTTPS.parse().unwrap())
            },
            [0, bytes],
        );
    }
    period
}

fn clients(record: &UsageRecord, hours: std::ops::Range<u64>) -> Vec<(RowKind, Option<IpAddr>, u64)> {
    let query = UsageQuery {
        since: at(hours.start),
        until: at(hours.end),
        by: vec![Dimension::Client],
        filter: Account::default(),
        limit: 2,
    };
    record
        .query(&query)
        .groups
        .iter()
        .map(|group| (group.kind, group.account.client, group.bytes.iter().sum()))
        .collect()
}

fn tally(bytes: u64) -> [(String, Tally); 1] {
    let mut tally = Tally::default();
    tally.bytes = bytes;
    [("lte0".into(), tally)]
}

#[test]
fn a_scan_from_a_million_addresses_hides_no_large_client_and_takes_one_block() {
    let directory = tempfile::tempdir().unwrap();
    let record = UsageRecord::open(directory.path());
    let scan = (10..1_000_010).map(|n| if n % 100 == 0 { (2, n, 60) } else { (n, 0, 60) });
    record.add(at(TODAY), sample([(1, 0, 15_000_000)].into_iter().chain(scan)), []);
    record.save(Mono::default(), true).unwrap();
    let found = clients(&UsageRecord::open(directory.path()), TODAY..TODAY + 1);
    assert_eq!(
        found,
        [
            (RowKind::Traffic, Some(address(1)), 15_000_000),
            (RowKind::Traffic, Some(address(2)), 600_000),
            (RowKind::Other, None, 59_400_000)
        ]
    );
    assert!(directory.path().join("usage/500000.json.gz").metadata().unwrap().len() <= 4096);
}

#[test]
fn an_uplink_adds_up_to_its_counter_across_a_reload_and_a_flood() {
    let directory = tempfile::tempdir().unwrap();
    let old = UsageRecord::open(directory.path());
    old.add(at(TODAY), Period::default(), tally(0));
    old.save(Mono::default(), true).unwrap();
    let new = UsageRecord::open(directory.path());
    old.add(at(TODAY), Period { wire: [("lte0".into(), 700)].into(), ..sample([(1, 0, 600)]) }, []);
    old.save(Mono::default(), true).unwrap();
    new.add(at(TODAY), Period::default(), tally(1000));
    new.add(at(TODAY + 1), sample([(1, 0, 9000)]), tally(1500));
    assert_eq!(
        clients(&new, TODAY..TODAY + 1),
        [(RowKind::Traffic, Some(address(1)), 600), (RowKind::Overhead, None, 100), (RowKind::Bypass, None, 300)]
    );
    new.hide_clients();
    assert_eq!(clients(&new, TODAY + 1..TODAY + 2), [(RowKind::Other, None, 500)]);
}

#[test]
fn old_hours_expire_but_a_wrong_clock_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let record = UsageRecord::open(directory.path());
    for hour in
        [TODAY - 900, TODAY - 800].into_iter().chain(TODAY - 30..TODAY).chain([0]).chain(2 * TODAY..2 * TODAY + 30)
    {
        record.add(at(hour), sample([(1, 0, 1)]), []);
        record.save(Mono::default(), true).unwrap();
    }
    assert_eq!(clients(&record, 1..TODAY)[0].2, 32);
    [0, TODAY].into_iter().for_each(|hour| record.add(at(hour), sample([(1, 0, 1)]), []));
    record.save(Mono::default(), true).unwrap();
    assert_eq!(clients(&record, TODAY..TODAY + 1)[0].2, 2);
}

#[test]
fn only_much_traffic_is_worth_an_early_write() {
    let directory = tempfile::tempdir().unwrap();
    let record = UsageRecord::open(directory.path());
    for (minutes, bytes, files) in [(0, 0, 0), (300, 9_000_000, 0), (301, 10_000_000, 1)] {
        record.add(at(TODAY), Period::default(), tally(bytes));
        record.save(Mono::from_ms(minutes * 60_000), false).unwrap();
        assert_eq!(record.files.hours().len(), files);
    }
}

fn ask(record: &UsageRecord, by: Dimension, filter: Account) -> UsageAnswer {
    record.query(&UsageQuery { since: at(TODAY), until: at(TODAY + 1), by: vec![by], filter, limit: 20 })
}

#[test]
fn a_total_by_destination_is_exact_or_says_that_it_is_a_lower_bound() {
    for clients in [2, 60] {
        let directory = tempfile::tempdir().unwrap();
        let record = UsageRecord::open(directory.path());
        record.add(at(TODAY), sample((1..=clients).flat_map(|n| (100..112).map(move |server| (n, server, 5000)))), []);
        record.save(Mono::default(), true).unwrap();
        let answer = ask(&record, Dimension::Peer, Account { destination: Some(address(111)), ..Account::default() });
        let total: u64 = answer.groups.iter().flat_map(|group| group.bytes).sum();
        assert_eq!([total < u64::from(clients) * 5000, answer.is_lower_bound], [clients == 60; 2]);
        assert!(!ask(&record, Dimension::Peer, Account::default()).is_lower_bound);
    }
}

#[test]
fn relayed_traffic_and_speed_tests_keep_their_peers_and_their_kinds() {
    let (directory, peer) = (tempfile::tempdir().unwrap(), PeerId::from_bytes([1; 16]));
    let (record, mut period) = (UsageRecord::open(directory.path()), Period::default());
    period.accounts.add(Account::of_peer(peer, AccountPurpose::Relayed), [700, 0]);
    period.accounts.add(Account::of_peer(peer, AccountPurpose::SpeedTest), [0, 900]);
    record.add(at(TODAY), period, []);
    record.save(Mono::default(), true).unwrap();
    let answer = ask(&record, Dimension::Client, Account { peer: Some(peer), ..Account::default() });
    let rows = Vec::from_iter(answer.groups.iter().map(|group| (group.kind, group.bytes)));
    assert_eq!(rows, [(RowKind::Relayed, [700, 0]), (RowKind::SpeedTest, [0, 900])]);
    assert!(!answer.is_lower_bound && !answer.counts_bypass);
}

/// An hour as release 0.7.0 reads and writes it.
#[derive(Serialize, Deserialize)]
struct HourWithoutPorts {
    accounts: Vec<(Account, [u64; 2])>,
    wire: BTreeMap<String, u64>,
    totals: BTreeMap<String, u64>,
}

// accepts: 128-2
#[test]
fn ports_are_told_apart_in_an_hour_that_is_shared_with_a_release_without_them() {
    let directory = tempfile::tempdir().unwrap();
    let (record, peer) = (UsageRecord::open(directory.path()), PeerId::from_bytes([1; 16]));
    let stored = serde_json::json!({
        "accounts": [[{ "uplink": null, "peer": peer, "client": address(1), "destination": address(2) }, [1, 2]]],
        "wire": {}, "totals": {},
    });
    let mut period: Period = serde_json::from_value(stored).unwrap();
    for (port, bytes) in [("tcp/873", 9000), ("tcp/5432", 500), ("icmp", 60)] {
        period.accounts.add(Account::of(peer, address(1), address(2), port.parse().unwrap()), [bytes, 0]);
    }
    record.add(at(TODAY), period, []);
    record.save(Mono::default(), true).unwrap();

    let answer = ask(&record, Dimension::Port, Account::default());
    let row = |group: &Group| format!("{} {:?} {:?}", group.kind, group.account.port, group.bytes);
    assert_eq!(
        Vec::from_iter(answer.groups.iter().map(row)),
        [
            "traffic Some(tcp/873) [9000, 0]",
            "traffic Some(tcp/5432) [500, 0]",
            "traffic Some(icmp) [60, 0]",
            "other None [1, 2]"
        ]
    );
    assert!(answer.is_lower_bound);

    let old: HourWithoutPorts = serde_json::from_value(serde_json::json!(record.files.read(TODAY))).unwrap();
    assert_eq!(Vec::from_iter(old.accounts.iter().map(|(_, bytes)| *bytes)), [[9561, 2]]);
}

#[test]
fn a_port_scan_hides_neither_a_large_port_nor_a_destination() {
    let directory = tempfile::tempdir().unwrap();
    let (record, mut period) = (UsageRecord::open(directory.path()), sample([(1, 2, 9_000_000), (1, 3, 10)]));
    for number in 1..=u16::MAX {
        let port = arctic_core::model::Port::new(arctic_core::wire::ip::UDP, number);
        period.accounts.add(Account::of(PeerId::from_bytes([1; 16]), address(4), address(5), port), [60, 0]);
    }
    record.add(at(TODAY), period, []);
    record.save(Mono::default(), true).unwrap();

    let largest = ask(&record, Dimension::Port, Account::default()).groups.remove(0);
    assert_eq!((largest.account.port, largest.bytes), (HTTPS.parse().ok(), [0, 9_000_000]));
    let by_destination = ask(&record, Dimension::Destination, Account::default());
    assert_eq!((by_destination.groups.len(), by_destination.is_lower_bound), (3, false));
}
