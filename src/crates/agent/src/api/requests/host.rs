//! The bodies of the requests that change how one host carries traffic.

use super::{FLAG, Settable, TEXT};
use crate::api::{
    fields::{Fields, Rule, not, number, string},
    schema::{one_of, text, whole},
};
use arctic_core::model::{DeliveryMode, Refused, TcpCapture, UplinkRole, parse_allowance};
use serde_json::{Map, Value};

const DAY_MAX: u64 = 31;

const ROLE: Rule<UplinkRole> = Rule::new(
    |v| UplinkRole::from_text(string(v)?).ok_or_else(|| not("primary, overflow or backup")),
    || one_of(UplinkRole::ALL.map(UplinkRole::text)),
);
/// The bytes of an allowance, or `None` for unlimited.
const ALLOWANCE: Rule<Option<u64>> = Rule::new(
    |v| match parse_allowance(string(v)?) {
        Ok(bytes) => Ok((bytes > 0).then_some(bytes)),
        Err(_) => Err(not("a size such as \"20GB\", or \"0\" for unlimited")),
    },
    text,
);
const DAY: Rule<u8> = Rule::new(
    |v| match number(v, DAY_MAX) {
        Ok(day @ 1..) => Ok(day),
        _ => Err(not(&format!("a day of the month from 1 to {DAY_MAX}"))),
    },
    || whole(1, DAY_MAX),
);
const CAPTURE_MODE: Rule<TcpCapture> = Rule::new(
    |v| TcpCapture::from_text(string(v)?).ok_or_else(|| not("forward or input")),
    || one_of(TcpCapture::ALL.map(TcpCapture::text)),
);
const DELIVERY_MODE: Rule<DeliveryMode> = Rule::new(
    |v| DeliveryMode::from_text(string(v)?).ok_or_else(|| not("forward or output")),
    || one_of(DeliveryMode::ALL.map(DeliveryMode::text)),
);

request! {
    struct UplinkRequest {
        role: UplinkRole = ROLE,
        metered: bool = FLAG,
        allowance: Option<u64> = ALLOWANCE,
        renewal_day: u8 = DAY,
    }
}
request! {
    /// A request needs at least one of these fields.
    struct CaptureRequest {
        mode: TcpCapture = CAPTURE_MODE,
        delivery: DeliveryMode = DELIVERY_MODE,
    }
}
request! {
    struct PauseRequest {
        #[required] paused: bool = FLAG,
        service_id: String = TEXT,
    }
}
