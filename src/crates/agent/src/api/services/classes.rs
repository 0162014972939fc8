//! Shows the classes of a service and its routes, and says where they have no effect.

use super::super::{
    answer::ApiAnswer,
    request::Request,
    responses::{ClassView, Extended, NoticesView, sorted},
};
use arctic_cluster::license::KCP;
use arctic_core::model::{Refused, ServiceBody, ServiceClasses, TrafficClass, Transport, shell_word};

pub(in crate::api) fn with_class<V>(view: V, class: Option<TrafficClass>) -> Extended<V, ClassView> {
    Extended { view, more: ClassView { class: class.map(TrafficClass::text) } }
}

/// Returns a notice if TCP connections have a class but never use `kcp`.
pub(in crate::api) fn class_notice(
    r: &Request,
    body: &ServiceBody,
    classes: &ServiceClasses,
) -> Result<Option<String>, Refused> {
    let cause = if !classes.needs_kcp(body.routes.iter().map(|route| (route.id, &route.ports))) {
        return Ok(None);
    } else if body.fully_transparent {
        "a fully transparent service always uses the transport tcp".to_owned()
    } else if !r.entitlement()?.document.features().allows(KCP) {
        "the license does not include kcp".to_owned()
    } else if body.transport_type == Transport::Tcp {
        format!("its transport is tcp; run `arctic services update {} --transport auto`", shell_word(&body.name))
    } else {
        return Ok(None);
    };
    Ok(Some(format!("a class has no effect on the TCP connections of service {}, because {cause}", body.name)))
}

pub(in crate::api) fn with_notices(answer: ApiAnswer, notices: impl IntoIterator<Item = String>) -> ApiAnswer {
    let notices = Vec::from_iter(notices);
    if notices.is_empty() { answer } else { answer.with_fields(sorted(&NoticesView { notices })) }
}
