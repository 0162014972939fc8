//! The expressions that read and change the elements of sets and maps.

use super::{Expressions, REG_1};

const DYNSET_ADD: u32 = 0;
const DYNSET_UPDATE: u32 = 1;
const DYNSET_DELETE: u32 = 2;

impl Expressions {
    pub(super) fn lookup(&mut self, set: &str, inverted: bool) {
        self.expression("lookup", |w| {
            w.string(1, set);
            w.be32(2, REG_1);
            w.be32(5, u32::from(inverted));
        });
    }

    /// Looks up register 1 in a map, and loads the element's value into `register`.
    pub(super) fn look_up_in_map(&mut self, map: &str, register: u32) {
        self.expression("lookup", |w| {
            w.string(1, map);
            w.be32(2, REG_1);
            w.be32(3, register);
            w.be32(5, 0);
        });
    }

    /// Adds the key in register 1 to a set, or renews its element. For a map, `value` is the register of the element's value.
    pub(super) fn update_set(&mut self, set: &str, value: Option<u32>) {
        self.change_set(DYNSET_UPDATE, set, value);
    }

    /// Adds the key in register 1 to a set. An element that exists already keeps its expiry.
    pub(super) fn add_to_set(&mut self, set: &str) {
        self.change_set(DYNSET_ADD, set, None);
    }

    fn change_set(&mut self, operation: u32, set: &str, value: Option<u32>) {
        self.expression("dynset", |w| {
            w.be32(4, REG_1);
            value.into_iter().for_each(|register| w.be32(5, register));
            w.be32(3, operation);
            w.string(1, set);
            w.be64(6, 0 /* the timeout of the set */);
            w.be32(9, 0);
        });
    }

    pub(super) fn delete_from_set(&mut self, set: &str) {
        self.expression("dynset", |w| {
            w.be32(4, REG_1);
            w.be32(3, DYNSET_DELETE);
            w.string(1, set);
        });
    }
}
