//! The traffic control filters that redirect packets. The constants come from `linux/pkt_cls.h` and `linux/filter.h`.
//!
//! The filters use classic BPF, which needs no `bpf()` call, and can match a mark where `u32` was built without that.

use crate::netlink::{Message, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, Netlink, Writer, attribute, text};
use arctic_host::kernel::{KernelError, Mac, MarkMask, inline::capture_mark};

/// Nearly the last priority, so that other programs' filters see each packet first, as they would without Arctic.
const PRIORITY: u32 = 65_097;
/// A new filter replaces the one with the same handle at once.
const HANDLE: u32 = 1;
const QDISC_HANDLE: u32 = 0xffff_0000;
const QDISC_PARENT: u32 = 0xffff_fff1;
const QDISC_KIND: &str = "clsact";
const FILTER_KIND: &str = "bpf";
/// The class of a filter that was added together with its qdisc. It tells a later process to remove the qdisc too.
const CLASS_WITH_QDISC: u32 = 0x0001_0097;
/// The class of the filter that leads carried packets past a shaper.
const CLASS_PAST_SHAPER: u32 = 0x0002_0097;
const MESSAGE_BYTES: usize = 20;
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const BPF_ACTIONS: u16 = 1;
const BPF_CLASS: u16 = 3;
const BPF_LENGTH: u16 = 4;
const BPF_PROGRAM: u16 = 5;
const MIRRED_PARAMETERS: u16 = 2;
const ACTION_STOLEN: u32 = 4;

const LOAD_WORD: u16 = 0x20;
const LOAD_HALF_WORD: u16 = 0x28;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// The pseudo offset of the packet's mark.
const MARK: u32 = 0xffff_f014;
const MATCH: Instruction = Instruction::new(RETURN, u32::MAX);
const NO_MATCH: Instruction = Instruction::new(RETURN, 0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    const fn parent(self) -> u32 {
        match self {
            Self::Ingress => 0xffff_fff2,
            Self::Egress => 0xffff_fff3,
        }
    }

    /// Returns the action of `mirred` that redirects a packet in this direction.
    const fn redirection(self) -> u32 {
        match self {
            Self::Egress => 1,
            Self::Ingress => 3,
        }
    }
}

/// One side of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub link: u32,
    pub direction: Direction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    All,
    Marked(MarkMask),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    pub from: Place,
    pub selection: Selection,
    pub to: Place,
}

#[derive(Debug)]
pub(crate) enum FilterError {
    /// The interface has an `ingress` qdisc, which occupies the place of `clsact`.
    IngressQdisc,
    Kernel(KernelError),
}

impl From<KernelError> for FilterError {
    fn from(error: KernelError) -> Self {
        Self::Kernel(error)
    }
}

#[derive(Clone, Copy)]
struct Instruction {
    code: u16,
    /// The number of instructions that a comparison skips if it holds, and if it does not.
    skips: [u8; 2],
    value: u32,
}

impl Instruction {
    const fn new(code: u16, value: u32) -> Self {
        Self { code, skips: [0, 0], value }
    }

    const fn compare(value: u32, skips: [u8; 2]) -> Self {
        Self { code: JUMP_IF_EQUAL, skips, value }
    }

    fn encode(self) -> Vec<u8> {
        [&self.code.to_ne_bytes()[..], &self.skips, &self.value.to_ne_bytes()].concat()
    }
}

impl Selection {
    fn program(self) -> Vec<Instruction> {
        let Self::Marked(mask) = self else { return vec![MATCH] };
        let compare = Instruction::compare(capture_mark(mask), [1, 0]);
        vec![Instruction::new(LOAD_WORD, MARK), Instruction::new(AND, mask.bits()), compare, NO_MATCH, MATCH]
    }
}

fn write_header(w: &mut Writer, link: u32, handle: u32, parent: u32, info: u32) {
    w.raw(&[0, link, handle, parent, info].map(u32::to_ne_bytes).concat());
}

fn write_program(w: &mut Writer, program: &[Instruction]) {
    w.bytes(BPF_LENGTH, &(program.len() as u16).to_ne_bytes());
    w.bytes(BPF_PROGRAM, &Vec::from_iter(program.iter().flat_map(|instruction| instruction.encode())));
}

fn write_filter_header(w: &mut Writer, place: Place, priority: u32, handle: u32) {
    let info = (priority << 16) | u32::from((libc::ETH_P_ALL as u16).to_be());
    write_header(w, place.link, handle, place.direction.parent(), info);
    w.string(KIND, FILTER_KIND);
}

/// A qdisc or a filter, as the kernel lists it.
struct Listed {
    link: u32,
    handle: u32,
    parent: u32,
    priority: u32,
    kind: String,
    /// The class of a BPF filter.
    class: Option<u32>,
    options: Vec<u8>,
}

impl Listed {
    fn parse(message: &Message) -> Option<Self> {
        let (header, attributes) = message.payload.split_first_chunk::<MESSAGE_BYTES>()?;
        let word = |place: usize| u32::from_ne_bytes(header.as_chunks().0[place]);
        let class = attribute(attributes, OPTIONS).and_then(|options| attribute(options, BPF_CLASS)?.try_into().ok());
        Some(Self {
            link: word(1),
            handle: word(2),
            parent: word(3),
            priority: word(4) >> 16,
            kind: text(attribute(attributes, KIND)?),
            class: class.map(u32::from_ne_bytes),
            options: attribute(attributes, OPTIONS).unwrap_or_default().to_vec(),
        })
    }

    /// The kernel also lists the head of each priority, which has no handle.
    fn is_our_filter(&self) -> bool {
        self.priority == PRIORITY && self.kind == FILTER_KIND && HANDLE != 0
    }

    fn leads_past_shaper(&self) -> bool {
        self.kind == FILTER_KIND && self.class == Some(CLASS_PAST_SHAPER)
    }

    /// Each classifier nests its actions differently, but all name them.
    fn has_action(&self, name: &[u8]) -> bool {
        self.options.windows(name.len()).any(|bytes| bytes == name)
    }

    fn delete(&self, netlink: &Netlink, place: Place, handle: u32) -> Result<(), KernelError> {
        let attempted = "deleting a traffic control filter".to_owned();
        unless_gone(
            netlink
                .change(libc::RTM_DELTFILTER, 0, attempted, |w| write_filter_header(w, place, self.priority, handle)),
        )
    }

    fn came_with_qdisc(&self) -> bool {
        self.is_our_filter() && self.class == Some(CLASS_WITH_QDISC)
    }
}

/// Lists the `clsact` and `ingress` qdiscs of all interfaces.
fn list_qdiscs(netlink: &Netlink) -> Result<Vec<Listed>, KernelError> {
    let listed = netlink.list(libc::RTM_GETQDISC, NLM_F_DUMP, "listing qdiscs", |w| write_header(w, 0, 0, 0, 0))?;
    let is_hook = |qdisc: &Listed| qdisc.parent == QDISC_PARENT && qdisc.handle == QDISC_HANDLE;
    Ok(listed.iter().filter_map(Listed::parse).filter(is_hook).collect())
}

fn list_filters(netlink: &Netlink, place: Place) -> Result<Vec<Listed>, KernelError> {
    let listed = netlink.list(libc::RTM_GETTFILTER, NLM_F_DUMP, "listing traffic control filters", |w| {
        write_header(w, place.link, 0, place.direction.parent(), 0);
    })?;
    Ok(listed.iter().filter_map(Listed::parse).collect())
}

impl Filter {
    pub(crate) fn exists(&self, netlink: &Netlink) -> Result<bool, KernelError> {
        Ok(list_filters(netlink, self.from)?.iter().any(|listed| listed.is_our_filter() && listed.handle == HANDLE))
    }

    pub(crate) fn install(&self, netlink: &Netlink) -> Result<(), FilterError> {
        let has_own_qdisc = self.prepare_qdisc(netlink)?;
        let program = self.selection.program();
        let attempted = "adding a traffic control filter, which needs the kernel modules cls_bpf and act_mirred";
        let added = netlink.change(libc::RTM_NEWTFILTER, NLM_F_CREATE, attempted.to_owned(), |w| {
            write_filter_header(w, self.from, PRIORITY, HANDLE);
            w.nested(OPTIONS, |w| {
                write_program(w, &program);
                if has_own_qdisc {
                    w.bytes(BPF_CLASS, &CLASS_WITH_QDISC.to_ne_bytes());
                }
                w.nested(BPF_ACTIONS, |w| w.nested(1, |w| self.write_action(w)));
            });
        });
        if added.is_err() && has_own_qdisc {
            remove_qdisc_if_empty(netlink, self.from.link)?;
        }
        Ok(added?)
    }

    /// Adds the qdisc unless there is one, and returns whether it is Arctic's.
    fn prepare_qdisc(&self, netlink: &Netlink) -> Result<bool, FilterError> {
        match list_qdiscs(netlink)?.into_iter().find(|qdisc| qdisc.link == self.from.link) {
            Some(qdisc) if qdisc.kind != QDISC_KIND => Err(FilterError::IngressQdisc),
            Some(_) => Ok(list_filters(netlink, self.from)?.iter().any(Listed::came_with_qdisc)),
            None => {
                let attempted = "adding a clsact qdisc, which needs the kernel module sch_ingress".to_owned();
                netlink.change(libc::RTM_NEWQDISC, NLM_F_CREATE | NLM_F_EXCL, attempted, |w| {
                    write_header(w, self.from.link, QDISC_HANDLE, QDISC_PARENT, 0);
                    w.string(KIND, QDISC_KIND);
                })?;
                Ok(true)
            }
        }
    }

    fn write_action(&self, w: &mut Writer) {
        let parameters = [0, 0, ACTION_STOLEN, 0, 0, self.to.direction.redirection(), self.to.link];
        w.string(KIND, "mirred");
        w.nested(OPTIONS, |w| w.bytes(MIRRED_PARAMETERS, &parameters.map(u32::to_ne_bytes).concat()));
    }

    pub(crate) fn remove(&self, netlink: &Netlink) -> Result<(), KernelError> {
        remove_at(netlink, self.from)
    }
}

pub(crate) fn remove_at(netlink: &Netlink, place: Place) -> Result<(), KernelError> {
    let mut ours = list_filters(netlink, place)?;
    ours.retain(Listed::is_our_filter);
    ours.iter().try_for_each(|filter| filter.delete(netlink, place, filter.handle))?;
    if place.direction == Direction::Egress {
        lead_past_shaper(netlink, place.link, None, || Ok(false))?;
    }
    if ours.iter().any(Listed::came_with_qdisc) { remove_qdisc_if_empty(netlink, place.link) } else { Ok(()) }
}

/// Lets the frames for a MAC address skip an uplink's ingress filters while those are a shaper's, which has already counted the
/// agent's UDP. Without an address, this only removes that filter. Other programs' filters must go on seeing each packet.
pub(crate) fn lead_past_shaper(
    netlink: &Netlink,
    uplink: u32,
    to: Option<Mac>,
    has_ifb: impl FnOnce() -> Result<bool, KernelError>,
) -> Result<(), KernelError> {
    let place = Place { link: uplink, direction: Direction::Ingress };
    let listed = list_filters(netlink, place)?;
    let own = listed.iter().find(|filter| filter.leads_past_shaper());
    let foreign = Vec::from_iter(listed.iter().filter(|filter| own.is_none_or(|own| own.priority != filter.priority)));

    let has_action = |name| foreign.iter().any(|filter| filter.has_action(name));
    let is_shaper = foreign.iter().all(|filter| filter.kind != FILTER_KIND)
        && (has_action(b"police\0") || (has_action(b"mirred\0") && has_ifb()?));
    let before = foreign.iter().map(|filter| filter.priority - 1).min().filter(|priority| *priority > 0);
    let wanted = to.zip(before).filter(|_| is_shaper);
    if own.map(|own| own.priority) == wanted.map(|(_, priority)| priority) {
        return Ok(());
    }

    own.map_or(Ok(()), |own| own.delete(netlink, place, 0))?;
    let Some((Mac([a, b, c, d, e, f]), priority)) = wanted else { return Ok(()) };
    let program = [
        Instruction::new(LOAD_WORD, 0),
        Instruction::compare(u32::from_be_bytes([a, b, c, d]), [0, 2]),
        Instruction::new(LOAD_HALF_WORD, 4),
        Instruction::compare(u32::from_be_bytes([0, 0, e, f]), [1, 0]),
        NO_MATCH,
        MATCH,
    ];
    netlink.change(libc::RTM_NEWTFILTER, NLM_F_CREATE, "adding a filter before the shaper's".to_owned(), |w| {
        write_filter_header(w, place, priority, HANDLE);
        w.nested(OPTIONS, |w| {
            write_program(w, &program);
            w.bytes(BPF_CLASS, &CLASS_PAST_SHAPER.to_ne_bytes());
        });
    })
}

fn remove_qdisc_if_empty(netlink: &Netlink, link: u32) -> Result<(), KernelError> {
    for direction in [Direction::Ingress, Direction::Egress] {
        let is_in_use = |filter: &Listed| filter.handle != 0 || filter.priority != PRIORITY;
        if list_filters(netlink, Place { link, direction })?.iter().any(is_in_use) {
            return Ok(());
        }
    }
    unless_gone(netlink.change(libc::RTM_DELQDISC, 0, "deleting a clsact qdisc".to_owned(), |w| {
        write_header(w, link, QDISC_HANDLE, QDISC_PARENT, 0);
    }))
}

/// At a stop, the reconciler and the data plane may delete the same thing at once. Without its qdisc, the kernel says `EINVAL`.
fn unless_gone(deleted: Result<(), KernelError>) -> Result<(), KernelError> {
    deleted.or_else(|e| if matches!(e.errno, Some(libc::ENOENT | libc::EINVAL)) { Ok(()) } else { Err(e) })
}

/// Removes Arctic's filters from the egress of every interface. Those on the ingress of its own devices go with the devices.
pub(crate) fn remove_all(netlink: &Netlink) -> Result<(), KernelError> {
    let qdiscs = match list_qdiscs(netlink) {
        // A kernel without traffic control has no filters.
        Err(e) if e.errno == Some(libc::EOPNOTSUPP) => vec![],
        listed => listed?,
    };
    for qdisc in qdiscs.into_iter().filter(|qdisc| qdisc.kind == QDISC_KIND) {
        remove_at(netlink, Place { link: qdisc.link, direction: Direction::Egress })?;
    }
    Ok(())
}
