//! The Merkle radix trie with which gossip finds the records that differ between two peers (cluster.md §6). A record's
//! position in the trie, its trie path, is derived from its key.
//!
//! The trie's shape depends only on its contents: a range of up to [`LEAF_MAX_RECORDS`] records is a leaf, and a larger
//! range splits by the next digit of the trie paths. Equal contents therefore give equal digests in any insertion
//! order, and a changed record invalidates only the digests between its leaf and the root.

use super::index::Entry;
use arctic_core::wire::{
    gossip::{
        Digest,
        range::{FANOUT, LEAF_MAX_RECORDS, PATH_DIGITS, Prefix, TriePath},
    },
    record::RecordKey,
};
use sha2::{Digest as _, Sha256};

/// The first byte of the hash input for a leaf of the Merkle trie. It ensures that a leaf never has the digest of an
/// inner node.
const LEAF_MARK: [u8; 1] = [0];
/// The first byte of the hash input for an inner node of the Merkle trie.
const INNER_MARK: [u8; 1] = [1];
/// The digest of a subtree of the Merkle trie that contains no records.
const EMPTY: Digest = Digest([0; 32]);

#[derive(Debug, Clone, Default)]
pub(super) struct Trie {
    root: Node,
}

#[derive(Debug, Clone)]
enum Node {
    Leaf(Leaf),
    Inner(Box<Inner>),
}

#[derive(Debug, Clone, Default)]
struct Leaf {
    /// The records in this leaf of the Merkle trie, sorted by their trie path and then by key.
    entries: Vec<Entry>,
    /// The cached digest of this node of the Merkle trie, or `None` if a changed record has invalidated it.
    digest: Option<Digest>,
}

#[derive(Debug, Clone)]
struct Inner {
    children: [Node; FANOUT],
    count: usize,
    digest: Option<Digest>,
}

/// The contents of one subtree of the Merkle trie: the digests of its children or, if it is small enough to be a leaf,
/// its records.
pub(super) enum View<'a> {
    /// The digests of the sixteen children of this node of the Merkle trie.
    Branch(Box<[Digest; FANOUT]>),
    Leaf(&'a [Entry]),
}

impl Default for Node {
    fn default() -> Self {
        Node::Leaf(Leaf::default())
    }
}

impl Trie {
    pub(crate) fn get(&self, key: &RecordKey) -> Option<&Entry> {
        let path = TriePath::of(key);
        let mut node = &self.root;
        for depth in 0.. {
            match node {
                Node::Inner(inner) => node = &inner.children[path.digit(depth)],
                Node::Leaf(leaf) => return leaf.position(&path, key).ok().map(|at| &leaf.entries[at]),
            }
        }
        None
    }

    /// Inserts the record `entry` into the Merkle trie, and returns the entry with the same key that it replaced, if
    /// any.
    pub(crate) fn insert(&mut self, entry: Entry) -> Option<Entry> {
        self.root.insert(entry, 0)
    }

    pub(crate) fn remove(&mut self, key: &RecordKey) -> Option<Entry> {
        self.root.remove(&TriePath::of(key), key, 0)
    }

    /// Recomputes and caches the digests in the Merkle trie that changed records have invalidated, and returns the root
    /// digest.
    pub(crate) fn settle(&mut self) -> Digest {
        self.root.settle()
    }

    pub(crate) fn digest(&self) -> Digest {
        self.root.digest()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        Iter { stack: vec![&self.root], rest: [].iter() }
    }

    /// Returns all records under `prefix` in the Merkle trie, ordered by their trie path.
    pub(crate) fn under(&self, prefix: &Prefix) -> impl Iterator<Item = &Entry> {
        let node = self.node(prefix);
        let prefix = *prefix;
        Iter { stack: vec![node], rest: [].iter() }.filter(move |entry| prefix.holds(&entry.path))
    }

    pub(crate) fn view(&self, prefix: &Prefix) -> View<'_> {
        match self.node(prefix) {
            Node::Inner(inner) => View::Branch(Box::new(std::array::from_fn(|i| inner.children[i].digest()))),
            Node::Leaf(leaf) => {
                let from = leaf.entries.partition_point(|e| e.path < *prefix.path());
                let held = leaf.entries[from..].iter().take_while(|e| prefix.holds(&e.path)).count();
                View::Leaf(&leaf.entries[from..from + held])
            }
        }
    }

    /// Returns the prefix that identifies the leaf of the Merkle trie in which a record at position `path` belongs.
    pub(crate) fn leaf_prefix(&self, path: &TriePath) -> Prefix {
        let (mut node, mut prefix) = (&self.root, Prefix::ROOT);
        while let Node::Inner(inner) = node {
            let digit = path.digit(prefix.digits());
            let Some(child) = prefix.child(digit) else { break };
            (node, prefix) = (&inner.children[digit], child);
        }
        prefix
    }

    /// Returns the node of the Merkle trie at `prefix`, or the leaf that contains the prefix.
    fn node(&self, prefix: &Prefix) -> &Node {
        let mut node = &self.root;
        for depth in 0..prefix.digits() {
            match node {
                Node::Inner(inner) => node = &inner.children[prefix.path().digit(depth)],
                Node::Leaf(_) => break,
            }
        }
        node
    }
}

impl Node {
    fn count(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.entries.len(),
            Node::Inner(inner) => inner.count,
        }
    }

    fn insert(&mut self, entry: Entry, depth: usize) -> Option<Entry> {
        match self {
            Node::Leaf(leaf) => {
                leaf.digest = None;
                let replaced = leaf.insert(entry);
                if leaf.entries.len() > LEAF_MAX_RECORDS && depth < PATH_DIGITS {
                    *self = Node::split(std::mem::take(&mut leaf.entries), depth);
                }
                replaced
            }
            Node::Inner(inner) => {
                inner.digest = None;
                let replaced = inner.children[entry.path.digit(depth)].insert(entry, depth + 1);
                inner.count += usize::from(replaced.is_none());
                replaced
            }
        }
    }

    fn split(entries: Vec<Entry>, depth: usize) -> Node {
        let count = entries.len();
        let mut children: [Node; FANOUT] = std::array::from_fn(|_| Node::default());
        for entry in entries {
            children[entry.path.digit(depth)].insert(entry, depth + 1);
        }
        Node::Inner(Box::new(Inner { children, count, digest: None }))
    }

    fn remove(&mut self, path: &TriePath, key: &RecordKey, depth: usize) -> Option<Entry> {
        match self {
            Node::Leaf(leaf) => {
                let at = leaf.position(path, key).ok()?;
                leaf.digest = None;
                Some(leaf.entries.remove(at))
            }
            Node::Inner(inner) => {
                let removed = inner.children[path.digit(depth)].remove(path, key, depth + 1)?;
                inner.digest = None;
                inner.count -= 1;
                if inner.count <= LEAF_MAX_RECORDS {
                    let entries = Iter { stack: vec![self], rest: [].iter() }.cloned().collect();
                    *self = Node::Leaf(Leaf { entries, digest: None });
                }
                Some(removed)
            }
        }
    }

    fn settle(&mut self) -> Digest {
        match self {
            Node::Leaf(leaf) => *leaf.digest.get_or_insert_with(|| leaf_digest(&leaf.entries)),
            Node::Inner(inner) => {
                let Inner { children, digest, .. } = &mut **inner;
                *digest.get_or_insert_with(|| inner_digest(children.iter_mut().map(Node::settle)))
            }
        }
    }

    fn digest(&self) -> Digest {
        match self {
            Node::Leaf(leaf) => leaf.digest.unwrap_or_else(|| leaf_digest(&leaf.entries)),
            Node::Inner(inner) => inner.digest.unwrap_or_else(|| inner_digest(inner.children.iter().map(Node::digest))),
        }
    }
}

impl Leaf {
    fn position(&self, path: &TriePath, key: &RecordKey) -> Result<usize, usize> {
        self.entries.binary_search_by(|e| (&e.path, &e.record.key).cmp(&(path, key)))
    }

    fn insert(&mut self, entry: Entry) -> Option<Entry> {
        match self.position(&entry.path, &entry.record.key) {
            Ok(at) => Some(std::mem::replace(&mut self.entries[at], entry)),
            Err(at) => {
                // One simulation runs thousands of state machines, so small lists must not have spare capacity.
                self.entries.reserve_exact(1);
                self.entries.insert(at, entry);
                None
            }
        }
    }
}

fn leaf_digest(entries: &[Entry]) -> Digest {
    if entries.is_empty() {
        return EMPTY;
    }
    let mut hasher = Sha256::new_with_prefix(LEAF_MARK);
    for entry in entries {
        hasher.update(entry.path.0);
        hasher.update(entry.head.version.to_be_bytes());
        hasher.update(entry.head.hash);
    }
    Digest(hasher.finalize().into())
}

fn inner_digest(children: impl Iterator<Item = Digest>) -> Digest {
    let mut hasher = Sha256::new_with_prefix(INNER_MARK);
    children.for_each(|child| hasher.update(child.0));
    Digest(hasher.finalize().into())
}

struct Iter<'a> {
    stack: Vec<&'a Node>,
    rest: std::slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<&'a Entry> {
        loop {
            if let Some(entry) = self.rest.next() {
                return Some(entry);
            }
            match self.stack.pop()? {
                Node::Leaf(leaf) => self.rest = leaf.entries.iter(),
                Node::Inner(inner) => self.stack.extend(inner.children.iter().rev().filter(|child| child.count() > 0)),
            }
        }
    }
}
