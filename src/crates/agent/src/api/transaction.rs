//! Runs a request's write to the store, either for real or as a dry run.

use super::request::Request;
use crate::store::{StoreError, Tx};
use arctic_core::model::Refused;

/// The reason why an API request's database transaction was rolled back.
enum Ended<T> {
    Refused(Refused),
    DryRun(T),
}

impl<T> From<StoreError> for Ended<T> {
    fn from(e: StoreError) -> Self {
        Self::Refused(e.into())
    }
}

/// Runs `f` in a database transaction and commits it. In a dry run, the transaction is rolled back but the result of
/// `f` is still returned.
pub(super) async fn write<T, F>(r: &Request, f: F) -> Result<T, Refused>
where
    T: Send + 'static,
    F: FnOnce(&Tx<'_>) -> Result<T, Refused> + Send + 'static,
{
    let dry_run = r.dry_run;
    let written = r.node().store().write_as_member(move |tx| {
        let value = f(tx).map_err(Ended::Refused)?;
        if dry_run { Err(Ended::DryRun(value)) } else { Ok(value) }
    });
    match written.await {
        Ok(value) | Err(Ended::DryRun(value)) => Ok(value),
        Err(Ended::Refused(refused)) => Err(refused),
    }
}
