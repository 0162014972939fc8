//! Deprecated aliases for public items that have been renamed.

use super::{
    AddressHistory, Author, BootstrapNames, BootstrapRecords, FollowUp, HostAddresses, Ledger, rewrite_record,
    start_new_cluster,
};
use arctic_core::{
    model::{ClusterId, UnixTime},
    wire::record::RecordKey,
};

#[deprecated(since = "0.2.0", note = "renamed to `BootstrapRecords`")]
pub type Birth = BootstrapRecords;
#[deprecated(since = "0.2.0", note = "renamed to `BootstrapNames`")]
pub type FirstWords = BootstrapNames;
#[deprecated(since = "0.2.0", note = "renamed to `AddressHistory`")]
pub type Places = AddressHistory;
#[deprecated(since = "0.2.0", note = "renamed to `HostAddresses`")]
pub type Whereabouts = HostAddresses;
#[deprecated(since = "0.2.0", note = "renamed to `FollowUp`")]
pub type Then = FollowUp;

#[deprecated(since = "0.2.0", note = "renamed to `rewrite_record`")]
pub fn write_anew<L: Ledger>(ledger: &L, author: &Author, key: &RecordKey) -> Result<(), L::Error> {
    rewrite_record(ledger, author, key)
}

#[deprecated(since = "0.2.0", note = "renamed to `start_new_cluster`")]
pub fn begin_anew<L: Ledger>(
    ledger: &L,
    author: &Author,
    foreign: &[RecordKey],
    id: ClusterId,
    now: UnixTime,
) -> Result<(), L::Error> {
    start_new_cluster(ledger, author, foreign, id, now)
}
