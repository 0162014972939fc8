//! `GET /v1/sites` and `PUT /v1/site` (sites.md §1): the networks that peers offer, and whether this agent accepts them.

use super::{
    answer::{ApiAnswer, ApiResult},
    fields::Fields,
    policy::annotate_sites,
    request::Request,
    requests::Settable,
    responses::{OfferView, SiteListView, SiteView, sorted},
    transaction,
};
use crate::store::{PeerRow, StoreError, View};
use arctic_cluster::membership::{self, published_policy};
use arctic_core::{
    model::{Refused, SiteSettings},
    wire::record::{SiteBody, kind},
};

pub(super) async fn list(r: Request) -> ApiResult {
    let sites = r.node().store().read::<_, StoreError>(|v| {
        let mut sites = membership::sites(v)?;
        v.trusted_peers()?.iter().map(|peer| shown(v, peer, sites.remove(&peer.peer_id).unwrap_or_default())).collect()
    })?;
    let offers = r.node().offers().await?.into_iter().map(|seen| OfferView {
        network: seen.offer.network,
        peer_id: seen.offer.peer,
        peer_name: seen.peer_name,
        status: seen.status.text(),
        reason: seen.reason,
    });
    let mut body = sorted(&SiteListView { sites, offers: offers.collect() });
    annotate_sites(&r, body["sites"].as_array_mut().map_or(&mut [], Vec::as_mut_slice))?;
    ApiAnswer::ok(&body)
}

pub(super) async fn update(r: Request) -> ApiResult {
    let settings = SiteSettings::read(&Fields::parse(&r.body)?.only(SiteSettings::KEYS)?)?;
    let author = r.identity()?;
    let site = transaction::write(&r, move |tx| -> Result<_, Refused> {
        tx.check_caught_up()?;
        let old = membership::sites(&**tx)?.remove(&author.peer_id).unwrap_or_default();
        let advertise = settings.advertise.unwrap_or_else(|| old.advertise.clone());
        let new = SiteBody { advertise, accept_routes: settings.accept_routes.unwrap_or(old.accept_routes) };
        if new != old {
            tx.put_own(&author, kind::SITE, &author.peer_id.to_string(), &new)?;
        }
        Ok(shown(tx, &tx.peer(author.peer_id)?.ok_or(StoreError::NotAMember)?, new)?)
    });
    let mut body = sorted(&site.await?);
    annotate_sites(&r, std::slice::from_mut(&mut body))?;
    ApiAnswer::ok(&body)
}

fn shown(view: &View<'_>, peer: &PeerRow, site: SiteBody) -> Result<SiteView, StoreError> {
    let policy = published_policy(view, peer.peer_id)?;
    Ok(SiteView {
        peer_id: peer.peer_id,
        peer_name: peer.display_name(),
        advertise: site.advertise,
        accept_routes: site.accept_routes,
        restricted: peer.peer_id.is_restricted(),
        policy: policy.map(|policy| policy.rules.iter().map(|rule| policy.text_of(rule)).collect()),
    })
}
