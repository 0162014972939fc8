//! Counts what the tunnel to one peer uses of the network. Losses show as gaps in the counters of the peer's messages,
//! as in RFC 3550 §6.4.1.

use super::{
    control::{Control, PROBE_BYTES},
    paths::Path,
    wireguard::{DATA_OVERHEAD_BYTES, MessageId},
};
use arctic_core::model::{LossTotals, Usage};

#[derive(Default)]
pub(super) struct Counts {
    pub bytes: Usage,
    newest: Option<MessageId>,
    expected: u64,
    arrived: u64,
    collected: LossTotals,
}

impl Counts {
    /// Counts an authentic data message whose payload has `len` bytes.
    pub fn on_message(&mut self, path: Path, id: MessageId, control: Option<Control<'_>>, len: usize) {
        self.bytes.count_received(path.way.remote, len + DATA_OVERHEAD_BYTES);
        let excused = match control {
            // MTU probes are meant to get lost, so the small probe that follows them stands for them all.
            Some(Control::Probe { .. }) if len > PROBE_BYTES => return,
            Some(Control::Probe { padded_before, .. }) => padded_before.into(),
            _ => 0,
        };
        let newest = self.newest.filter(|newest| newest.index == id.index);
        let step = newest.map_or(1, |newest| id.number.saturating_sub(newest.number));
        // The limit keeps a peer that skips counters from overflowing the totals.
        self.expected += step.min(u32::MAX.into());
        self.arrived += 1 + if newest.is_some() { excused } else { 0 };
        if step > 0 {
            self.newest = Some(id);
        }
    }

    /// Returns the usage since the last call. Loss is left out unless the messages came `by_udp`, because TCP hides it.
    pub fn take(&mut self, by_udp: bool) -> Usage {
        let mut usage = std::mem::take(&mut self.bytes);
        let loss = self.collected.advance(self.expected, self.expected.saturating_sub(self.arrived));
        if by_udp {
            usage += loss;
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{control::Hello, wireguard::Instance},
        *,
    };
    use arctic_transport::Way;

    /// Returns the observed and the lost packets after the given messages, each with its keypair and counter.
    fn after(messages: &[(u32, u64, Option<Control<'_>>, usize)]) -> (u64, u64) {
        let (mut counts, path) = (Counts::default(), Path::main(Way::to(([192, 0, 2, 1], 9).into())));
        for &(index, number, control, len) in messages {
            counts.on_message(path, MessageId { index, number }, control, len);
        }
        let usage = counts.take(true);
        assert_eq!(counts.take(true), Usage::default());
        (usage.packets_observed, usage.packets_lost)
    }

    #[test]
    fn gaps_are_losses_but_reordering_new_keys_and_mtu_probes_are_not() {
        let packet = |index, number| (index, number, None, 100);
        let probe = |number, padded_before, len| {
            let hello = Hello { instance: Instance::new(1), parity: true };
            (1, number, Some(Control::Probe { hello, token: 1, padded_before }), len)
        };
        assert_eq!(after(&[packet(1, 0), packet(1, 1), packet(1, 4)]), (5, 2));
        assert_eq!(after(&[packet(1, 0), packet(1, 2), packet(1, 1), packet(1, 3)]), (4, 0));
        assert_eq!(after(&[packet(1, 900), packet(2, 0), packet(1, 901), packet(2, 1)]), (4, 0));
        assert_eq!(after(&[packet(1, 0), probe(2, 0, 1400), probe(3, 2, PROBE_BYTES), packet(1, 5)]), (6, 1));
    }
}
