//! The ruleset of release 0.5.0, and its policy routing. `tables` has the nftables rules that it compiles to.

use super::conversions;
use arctic_host::kernel::{
    self as own, Capture, Expression, Family, Intercept, MarkMask, PeerSocket, PolicyItem, Shape, Table, TcpEntry,
    Tunnel,
};
use ipnet::IpNet;
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset {
    pub mask: MarkMask,
    pub intercept: Intercept,
    pub peers: BTreeSet<PeerSocket>,
    pub captures: Vec<Capture>,
    pub guards: Vec<Capture>,
    pub own_networks: BTreeSet<IpNet>,
    pub tunnel: Option<Tunnel>,
    pub place: u32,
    pub foreign_marks: BTreeSet<u32>,
    pub bridged: BTreeSet<Family>,
    pub lacks: BTreeSet<Expression>,
    pub is_v6_off: bool,
    pub engine_answers: bool,
}

conversions! {
    Ruleset [mask intercept peers captures guards own_networks tunnel place foreign_marks bridged lacks is_v6_off
        engine_answers]
}

/// The fields that [`Ruleset`] lacks. No program can name this type, but one can pass its default value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Adaptation;

impl Default for Ruleset {
    #[inline]
    fn default() -> Self {
        Self::from_own(&own::Ruleset::default())
    }
}

impl Ruleset {
    #[inline]
    pub(super) fn own(&self) -> own::Ruleset {
        self.joined_with(own::Ruleset::default())
    }
    #[inline]
    pub fn guards_alone(&self) -> Option<Self> {
        self.own().guards_alone().as_ref().map(Self::from_own)
    }
    #[inline]
    pub fn mark_blocks(&self) -> Vec<(u32, u32)> {
        self.own().mark_blocks()
    }
    #[inline]
    pub fn tcp_lacks(&self) -> Option<Expression> {
        own::Ruleset { lacks: self.lacks.clone(), ..Default::default() }.tcp_lacks()
    }
}

#[doc(hidden)]
impl Ruleset {
    #[inline]
    pub fn program(&self, entry: TcpEntry) -> [Table; 2] {
        self.program_in(entry, Shape::default())
    }
    #[inline]
    pub fn program_in(&self, entry: TcpEntry, shape: Shape) -> [Table; 2] {
        own::Ruleset { entry, ..self.own() }.program_in(shape)
    }
    #[inline]
    pub fn adapted(&self, _adaptation: &Adaptation) -> [Table; 2] {
        self.program(TcpEntry::default())
    }
    #[inline]
    pub fn device_for_tcp(&self, entry: TcpEntry) -> Option<&Tunnel> {
        self.tunnel.as_ref().filter(|_| self.must_forward_tcp(entry))
    }
    #[inline]
    pub fn must_forward_tcp(&self, entry: TcpEntry) -> bool {
        entry != TcpEntry::Input && !self.captures.is_empty() && self.tcp_lacks().is_none()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PolicyRouting {
    pub items: BTreeSet<PolicyItem>,
}

conversions! { PolicyRouting [items] }

impl PolicyRouting {
    #[inline]
    pub fn needed_by(ruleset: &Ruleset) -> Self {
        Self::from_own(&own::PolicyRouting::needed_by(&ruleset.own()))
    }
}
