//! `/v1/uplinks` (api.md §4): the interfaces that this host uses for the traffic between peers.

use crate::{
    answer::{ApiAnswer, ApiResult, clip, invalid, not_found, text, texts},
    caller::Caller,
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, PutUplink},
    responses::{Deleted, Uplink, UplinkList, UplinkState},
};
use arctic_core::model::{Finding, NamedUplink, Refused, UPLINKS_MAX, UplinkRole};
use arctic_node::{Interfaces, UplinkStatus};

pub(crate) async fn list(r: Request) -> ApiResult {
    ApiAnswer::ok(&UplinkList {
        uplinks: r.node().uplinks().statuses().iter().map(|status| view(status, None)).collect(),
    })
}

/// Adds an uplink, or changes the settings that the body names.
pub(crate) async fn put(r: Request) -> ApiResult {
    let PutUplink { role, metered, allowance, renewal_day: day } = requests::parse(&r.body)?;
    let interfaces = r.node().uplinks().read_interfaces().await.map_err(Refused::internal)?;
    let name = r.param("name").to_owned();
    let known = r.node().uplinks().statuses();
    let mut status = known.iter().find(|uplink| uplink.named.name == name).cloned();
    let is_new = status.is_none();
    let status = status.get_or_insert_with(|| UplinkStatus::new(NamedUplink::new(&name, 0)));
    status.read_facts((r.node().env().clock.mono(), r.now()), &interfaces);
    let mut line = None;
    if known.is_empty() && role.is_some_and(|role| role != UplinkRole::Primary) {
        line = working_line(&r, &interfaces).await?.filter(|line| line.index() != status.index());
    }
    if is_new {
        check_new(status, if line.is_some() { line.as_slice() } else { &known }, &interfaces)?;
    }
    let line = line.map(|line| line.named);
    let notice = line.as_ref().map(|line| {
        format!(
            "{} becomes the primary uplink, because this host uses it now and a host uses only its named uplinks",
            line.name
        )
    });
    // A forwarded request may have come through this uplink, and its response would be lost once that is exhausted.
    let is_postponed = matches!(r.caller, Caller::Forwarded { .. })
        && !is_new
        && !r.dry_run
        && status.state.is_usable()
        && allowance.flatten().is_some_and(|bytes| status.tally.bytes >= bytes);
    if is_postponed {
        r.node().uplinks().postpone();
    }
    let named = transaction::configure(&r, move |tx| {
        let mut all = tx.uplinks()?;
        all.extend(line.filter(|_| all.is_empty()));
        let at = all.iter().position(|uplink| uplink.name == name).unwrap_or(all.len());
        if at == all.len() {
            let free = (0..UPLINKS_MAX as u8).find(|slot| all.iter().all(|uplink| uplink.slot != *slot));
            let full = || invalid(format!("a host can have at most {UPLINKS_MAX} uplinks; delete one first"));
            all.push(NamedUplink::new(&name, free.ok_or_else(full)?));
        }
        let uplink = &mut all[at];
        (uplink.role, uplink.metered) = (role.unwrap_or(uplink.role), metered.unwrap_or(uplink.metered));
        uplink.allowance_bytes = allowance.unwrap_or(uplink.allowance_bytes);
        uplink.renewal_day = day.unwrap_or(uplink.renewal_day);
        tx.set_uplinks(&all)?;
        Ok(all.swap_remove(at))
    });
    status.named = named.await?;
    status.read_facts((r.node().env().clock.mono(), r.now()), &interfaces);
    if !is_postponed {
        r.node().uplinks().reload().await;
    }
    let applied = r.node().uplinks().statuses().into_iter().find(|uplink| uplink.named == status.named);
    let status = applied.as_ref().unwrap_or(status);
    let warn = |finding: Finding| format!("{}. {}", finding.cause, Finding::labelled(&finding.fix));
    let warnings = [status.problem(), status.filter_problem()].into_iter().flatten().map(warn).chain(notice).collect();
    let shown = view(status, Some(warnings));
    if is_new { ApiAnswer::created(&shown) } else { ApiAnswer::ok(&shown) }
}

/// Returns the interface that a host without named uplinks uses.
async fn working_line(r: &Request, interfaces: &Interfaces) -> Result<Option<UplinkStatus>, Refused> {
    let route = r.node().env().kernel.default_route().await.map_err(Refused::internal)?;
    let Some(facts) = interfaces.devices.iter().find(|facts| route.is_some_and(|route| route.link == facts.index))
    else {
        return Ok(None);
    };
    let name = interfaces.section(&facts.link.name).unwrap_or(&facts.link.name);
    let mut line = UplinkStatus::new(NamedUplink::new(name, 0));
    line.read_facts((r.node().env().clock.mono(), r.now()), interfaces);
    Ok(Some(line))
}

/// Refuses a mistyped name, a second name for a line, and an uplink whose addition would cut this host off from its peers.
fn check_new(new: &UplinkStatus, known: &[UplinkStatus], interfaces: &Interfaces) -> Result<(), Refused> {
    if new.state == UplinkState::Missing {
        let unknown = not_found(format!("this host has no interface `{}`", clip(&new.named.name)));
        return Err(unknown.with_hint(interfaces.choices()));
    }
    if let Some((twin, device)) = known.iter().find(|uplink| uplink.index() == new.index()).zip(new.device()) {
        let cause =
            format!("{} uses the device {device}, which is already the uplink {}", new.named.name, twin.named.name);
        return Err(invalid(cause).with_hint("name each line once; an uplink carries both IPv4 and IPv6"));
    }
    match new.problem().filter(|_| !known.iter().any(|uplink| uplink.state.is_usable())) {
        Some(Finding { cause, fix, .. }) => {
            Err(invalid(format!("{cause}; as the only uplink, it would cut this host off from its peers"))
                .with_hint(fix))
        }
        None => Ok(()),
    }
}

pub(crate) async fn delete(r: Request) -> ApiResult {
    let name = r.param("name").to_owned();
    let deleted = transaction::configure(&r, move |tx| {
        let mut all = tx.uplinks()?;
        let at = all.iter().position(|uplink| uplink.name == name);
        all.remove(at.ok_or_else(|| not_found(format!("this host has no uplink `{}`", clip(&name))))?);
        Ok(tx.set_uplinks(&all)?)
    });
    deleted.await?;
    r.node().uplinks().reload().await;
    ApiAnswer::ok(&Deleted { deleted: true })
}

fn view(status: &UplinkStatus, warnings: Option<Vec<String>>) -> Uplink {
    let (named, [bps_sent, bps_received]) = (&status.named, status.bits_per_second());
    Uplink {
        name: named.name.clone(),
        role: named.role.text().to_owned(),
        state: status.state.text().to_owned(),
        reason: status.problem().map(|finding| finding.cause),
        preferred: status.is_preferred,
        metered: named.is_metered(),
        addresses: texts(status.announced().addresses),
        rtt_ms: status.paths.round_trip.map(|rtt| (rtt.as_secs_f64() * 100_000.0).round() / 100.0),
        loss_percent: status.loss().map(|loss| (loss * 10_000.0).round() / 100.0),
        bps_sent,
        bps_received,
        allowance_bytes: named.allowance_bytes,
        used_bytes: status.tally.bytes,
        renewal_day: named.renewal_day.into(),
        renews_at: status.tally.renews_at.to_string(),
        degradation: text(status.degradation),
        device: text(status.device()),
        warnings,
    }
}
