use super::{
    EffectiveClock, LicenseDocument, OWN_RENEWAL_COMMAND, RENEWAL_COMMAND, State, TrustRoots,
    state::{days_left, grace_ends_at, read_only_ends_at, state_since, warning_begins_at},
};
use arctic_core::model::{Code, CustomerId, Finding, Refused, UnixTime};
use std::{sync::Arc, time::Duration};

/// How far in the future a license's issue time may be, by the local clock (licensing.md §4).
const ISSUED_AHEAD_ALLOWED: Duration = Duration::from_secs(24 * 60 * 60);

/// Checks whether `offered` may become this agent's license. At bootstrap there is no customer yet; an update must keep
/// the same customer (licensing.md §4, §5).
pub fn check_admission(
    offered: &LicenseDocument,
    roots: &TrustRoots,
    customer: Option<CustomerId>,
    clock: &EffectiveClock,
) -> Result<(), Refused> {
    offered.verify(roots)?;
    let theirs = offered.customer_id();
    if let Some(ours) = customer.filter(|ours| *ours != theirs) {
        let text = format!(
            "license mismatch: the license was issued to customer {theirs}, but this cluster belongs to customer \
             {ours}"
        );
        return Err(Refused::new(Code::LicenseMismatch, text));
    }
    if offered.state_at(clock.trusted_time()) > State::GracePeriod {
        let text = format!("license has expired: its grace period ended at {}", grace_ends_at(offered.expires_at()));
        return Err(Refused::new(Code::LicenseExpired, text));
    }
    if is_issued_in_future(offered, clock) {
        let (issued_at, now) = (offered.issued_at(), clock.effective_time());
        let text = format!(
            "license was issued in the future: its issue time is {issued_at}, but the time on this host is \
             {now}; check the clock"
        );
        return Err(Refused::new(Code::LicenseInvalid, text));
    }
    Ok(())
}

fn is_issued_in_future(document: &LicenseDocument, clock: &EffectiveClock) -> bool {
    document.issued_at() > clock.effective_time().plus(ISSUED_AHEAD_ALLOWED)
}

/// An immutable snapshot of what the license currently allows. It is rebuilt at every periodic license check and
/// renewal, and published to all code that enforces the license.
#[derive(Debug, Clone, PartialEq)]
pub struct Entitlement {
    pub document: Arc<LicenseDocument>,
    pub state: State,
    /// When the license entered its current state, such as read-only.
    pub state_since: UnixTime,
    pub effective_time: UnixTime,
    pub clock_suspect: bool,
    issued_in_future: bool,
}

impl Entitlement {
    pub fn new(document: Arc<LicenseDocument>, clock: &EffectiveClock) -> Self {
        let state = clock.state(document.expires_at()).min(document.last_state());
        Self {
            state,
            state_since: state_since(document.issued_at(), document.expires_at(), state),
            effective_time: clock.effective_time(),
            clock_suspect: clock.is_suspect(),
            issued_in_future: is_issued_in_future(&document, clock),
            document,
        }
    }

    /// Returns whether the license allows the data plane to carry traffic.
    pub fn data_plane_runs(&self) -> bool {
        self.state < State::Suspended
    }
    pub fn grace_ends_at(&self) -> UnixTime {
        grace_ends_at(self.enforced_expiry())
    }
    pub fn read_only_ends_at(&self) -> UnixTime {
        read_only_ends_at(self.enforced_expiry())
    }
    /// Returns the expiry time from which the license's grace period and read-only period are counted. For a
    /// self-signed license this is the largest representable time, so such a license never becomes read-only or
    /// suspended.
    fn enforced_expiry(&self) -> UnixTime {
        if self.document.is_self_made() { UnixTime::MAX } else { self.document.expires_at() }
    }
    /// Returns the command that renews this kind of license on every peer.
    pub(crate) fn renewal_command(&self) -> &'static str {
        if self.document.is_self_made() { OWN_RENEWAL_COMMAND } else { RENEWAL_COMMAND }
    }
    /// Returns the command that raises a license limit. `flag` is the option of `arctic license create` that sets the
    /// limit in a self-signed license.
    pub fn command_to_raise(&self, flag: &str) -> String {
        self.renewal_command().replace("--renew", &format!("--renew {flag} N"))
    }
    /// Returns the time until the license enters its next state, or `None` once it is suspended. For an expired
    /// self-signed license, whose grace period never ends, the result is practically infinite.
    pub fn until_next_state(&self) -> Option<Duration> {
        let expires_at = self.document.expires_at();
        let boundaries = [warning_begins_at(expires_at), expires_at, self.grace_ends_at(), self.read_only_ends_at()];
        let next = boundaries.into_iter().find(|boundary| *boundary > self.effective_time)?;
        Some(next.saturating_since(self.effective_time))
    }
    pub fn days_left(&self) -> i64 {
        days_left(self.document.expires_at(), self.effective_time)
    }

    /// Returns the license and clock problems that the operator should know about.
    pub fn findings(&self) -> Vec<Finding> {
        let expires_at = self.document.expires_at();
        let state = match self.state {
            State::Valid => None,
            _ if self.document.is_self_made() => Some(format!(
                "the end date of the self-signed license is {expires_at}; the agents keep working after that date"
            )),
            State::Warning => Some(format!("license expires at {expires_at}")),
            State::GracePeriod => Some(format!(
                "license expired at {expires_at}; changes are blocked starting at {}",
                self.grace_ends_at()
            )),
            State::ReadOnly => Some(format!(
                "license has been read-only since {}; services will stop at {}",
                self.state_since,
                self.read_only_ends_at()
            )),
            State::Suspended => Some(format!("license has been suspended since {}", self.state_since)),
        };
        let clock = |cause: String| {
            Finding::new(
                "clock.suspect",
                cause,
                "Check the host's clock and time synchronization, for example with `timedatectl`.",
            )
        };
        let jumped = self.clock_suspect.then(|| clock("the clock of this host jumped ahead".to_owned()));
        let issued_at = self.document.issued_at();
        let future = self.issued_in_future.then(|| {
            clock(format!("license was issued at {issued_at}, which is in the future according to this host's clock"))
        });
        let state = state.map(|cause| Finding::new("license.state", cause, self.renewal_command()));
        [state, jumped, future].into_iter().flatten().collect()
    }

    /// Returns each of the license's findings as one line of text with its fix.
    pub fn warnings(&self) -> Vec<String> {
        let sentence = |Finding { id, cause, fix }| match id {
            "license.state" => format!("{cause}; renew it: {fix}"),
            _ => format!("{cause}. {fix}"),
        };
        self.findings().into_iter().map(sentence).collect()
    }
}
