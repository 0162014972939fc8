use super::{FakeKernel, Fault, Kernel, Link, MACVLAN, Mac, Ruleset, testing::contract};

#[tokio::test]
async fn the_fake_kernel_passes_the_contract_tests() {
    let kernel = FakeKernel::new();
    contract::run(&kernel).await;
    let parent = Link { name: "lan0".into(), up: true, mtu: 1500, ..Link::default() };
    kernel.set_link(7, Some(parent));
    contract::run_interfaces(&kernel, "lan0").await;
    // This models a container whose interface is a MACVLAN on its host.
    let (kind, below) = (Some(MACVLAN.to_owned()), Some(7));
    kernel.set_link(8, Some(Link { name: "eth0".into(), kind, parent: below, mtu: 1500, ..Link::default() }));
    contract::run_interfaces(&kernel, "eth0").await;
    let (there, mac) = ("192.0.2.1".parse().unwrap(), Mac([2; 6]));
    kernel.set_holder(there, Some(mac));
    contract::run_who_has(&kernel, "lan0", there, mac).await;
}

#[tokio::test]
async fn a_rejected_write_changes_nothing_and_the_next_one_succeeds() {
    let kernel = FakeKernel::new();
    for fault in [Fault::Exists, Fault::Busy, Fault::NoBuffers, Fault::Interrupted] {
        kernel.push_fault(fault);
        assert!(kernel.replace_tables(&Ruleset::default()).await.is_err());
        assert_eq!(kernel.tables(), None);
    }
    kernel.replace_tables(&Ruleset::default()).await.unwrap();
    kernel.push_fault(Fault::Vanished);
    kernel.feed_liveness().await.unwrap();
    assert!(!kernel.alive());
}
