//! The bodies of the requests about membership and about the whole cluster.

use super::{DESCRIPTION, ENDPOINTS, FLAG, PEER_NAME, Settable, TEXT, broken};
use crate::{
    api::{
        fields::{Fields, Rule, not, number, string, strings},
        schema::{Schema, nullable, text, text_of, whole},
    },
    node::{CONFIRM_MAX, CONFIRM_MIN},
};
use arctic_core::{
    model::{Code, Endpoint, Invitation, Refused},
    wire::{
        lock::{PURPOSE_MAX_CHARS, TTL_MAX_S, TTL_MIN_S, is_purpose},
        record::AdmissionMode,
    },
};
use serde_json::{Map, Value, json};

/// The most lines of a policy, including comments and blank lines.
const LINES_MAX: usize = 20_000;
/// The most services that one pending change may name.
const PENDING_SERVICES_MAX: usize = 1000;
/// The longest id of a pending change, and the longest id or name of a service in it.
pub(in crate::api) const PENDING_ID_MAX_BYTES: usize = 64;
pub(in crate::api) const PENDING_SERVICES_EXPECTED: &str = "a list of service ids or names";

fn seconds<T: TryFrom<u64>>(value: &Value, min: u64, max: u64) -> Result<T, Refused> {
    if number::<u64>(value, max)? < min {
        return Err(not(&format!("a number of seconds from {min} to {max}")));
    }
    number(value, max)
}

fn is_pending_id(text: &str) -> bool {
    (1..=PENDING_ID_MAX_BYTES).contains(&text.len())
}

const INVITATION: Rule<Invitation> =
    Rule::new(|v| string(v)?.parse().map_err(|e| broken(Code::InvalidRequest, e)), text);
/// The content of the license is validated later.
const LICENSE: Rule<Value> = Rule::new(
    |v| {
        if v.is_object() {
            Ok(v.clone())
        } else {
            Err(not("a license document (the unchanged content of license.json)"))
        }
    },
    Value::schema,
);
const FIRST_NAME: Rule<String> = Rule::new(PEER_NAME.read, text);
const ADMISSION_MODE: Rule<AdmissionMode> = Rule::new(
    |v| AdmissionMode::from_text(string(v)?).ok_or_else(|| not("license or approval")),
    AdmissionMode::schema,
);
const PURPOSE: Rule<String> = Rule::new(
    |v| match string(v)? {
        purpose if is_purpose(purpose) => Ok(purpose.to_owned()),
        _ => Err(not(&format!("a string of 1 to {PURPOSE_MAX_CHARS} characters"))),
    },
    || json!({"type": "string", "minLength": 1, "maxLength": PURPOSE_MAX_CHARS, "pattern": "\\S"}),
);
const LOCK_TTL: Rule<u32> =
    Rule::new(|v| seconds(v, TTL_MIN_S.into(), TTL_MAX_S.into()), || whole(TTL_MIN_S.into(), TTL_MAX_S.into()));
const CONFIRM_WITHIN: Rule<u64> = Rule::new(
    |v| seconds(v, CONFIRM_MIN.as_secs(), CONFIRM_MAX.as_secs()),
    || whole(CONFIRM_MIN.as_secs(), CONFIRM_MAX.as_secs()),
);
const PENDING_SERVICES: Rule<Vec<String>> = Rule::new(
    |v| match strings(v, PENDING_SERVICES_MAX)? {
        names if names.iter().all(|name| is_pending_id(name)) => Ok(names.into_iter().map(str::to_owned).collect()),
        _ => Err(not(PENDING_SERVICES_EXPECTED)),
    },
    || json!({"type": "array", "items": text_of(PENDING_ID_MAX_BYTES), "maxItems": PENDING_SERVICES_MAX}),
);
const PENDING_ID: Rule<String> = Rule::new(
    |v| match string(v)? {
        id if is_pending_id(id) => Ok(id.to_owned()),
        _ => Err(not("the id that another peer returned for the same pending change")),
    },
    || text_of(PENDING_ID_MAX_BYTES),
);
const POLICY_LINES: Rule<Vec<String>> = Rule::new(
    |v| Ok(strings(v, LINES_MAX)?.into_iter().map(str::to_owned).collect()),
    || nullable(json!({"type": "array", "items": text(), "maxItems": LINES_MAX})),
);
/// The notifier validates the URL, including its length.
const WEBHOOK_URL: Rule<String> = Rule::new(TEXT.read, || text_of(2048));

request! {
    /// A bootstrap needs either `license` or `invitation`.
    struct BootstrapBody {
        license: Value = LICENSE,
        name: String = FIRST_NAME,
        description: String = DESCRIPTION,
        endpoints: Vec<Endpoint> = ENDPOINTS,
        invitation: Invitation = INVITATION,
    }
}
request! {
    struct LicenseRequest {
        #[required] license: Value = LICENSE,
    }
}
request! {
    struct PresentRequest {
        #[required] invitation: Invitation = INVITATION,
    }
}
request! {
    struct AdmissionRequest {
        #[required] mode: AdmissionMode = ADMISSION_MODE,
    }
}
request! {
    struct InitRequest {
        force: bool = FLAG,
    }
}
request! {
    /// A request takes the lock for `purpose`, or renews it with `token`.
    struct LockRequest {
        purpose: String = PURPOSE,
        ttl_s: u32 = LOCK_TTL,
        token: String = TEXT,
    }
}
request! {
    struct ConfirmRequest {
        #[required] within_s: u64 = CONFIRM_WITHIN,
        #[required] services: Vec<String> = PENDING_SERVICES,
        site: bool = FLAG,
        cluster_policy: bool = FLAG,
        id: String = PENDING_ID,
    }
}
request! {
    /// A request has exactly one of these fields. A `null` for `rules` clears the policy.
    struct PolicyRequest {
        rules: Vec<String> = POLICY_LINES,
        add: String = TEXT,
        delete: String = TEXT,
    }
}
request! {
    struct WebhookRequest {
        #[required] webhook_url: String = WEBHOOK_URL,
    }
}
