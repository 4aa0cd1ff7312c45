//! Finds the configured paths that are prefixes of another path, in logarithmic time.

use std::collections::BTreeMap;

/// A map from paths to values, searched by prefix.
pub struct PrefixMap<T> {
    /// Sorted by key.
    nodes: Vec<Node<T>>,
}

struct Node<T> {
    key: Vec<u8>,
    /// The node with the longest key that is a proper prefix of this one's.
    parent: Option<usize>,
    value: T,
}

impl<T> PrefixMap<T> {
    pub fn new(sorted: BTreeMap<Vec<u8>, T>) -> Self {
        let mut map = Self::default();
        for (key, value) in sorted {
            let parent = map.longest_prefix(&key);
            map.nodes.push(Node { key, parent, value });
        }
        map
    }

    pub fn get(&self, path: &[u8]) -> Option<&T> {
        let index = self.nodes.binary_search_by(|node| node.key.as_slice().cmp(path)).ok()?;
        Some(&self.nodes[index].value)
    }

    /// Returns the keys that are prefixes of `path` with their values, the longest first.
    pub fn prefixes_of(&self, path: &[u8]) -> impl Iterator<Item = (&[u8], &T)> + Clone {
        let indexes = std::iter::successors(self.longest_prefix(path), |&i| self.nodes[i].parent);
        indexes.map(|index| (self.nodes[index].key.as_slice(), &self.nodes[index].value))
    }

    /// Returns the keys that start with `path` with their values, in order.
    pub(crate) fn starting_with(&self, path: &[u8]) -> impl Iterator<Item = (&[u8], &T)> {
        let first = self.nodes.partition_point(|node| *node.key < *path);
        let nodes = self.nodes[first..].iter().map(|node| (node.key.as_slice(), &node.value));
        nodes.take_while(move |(key, _)| key.starts_with(path))
    }

    fn longest_prefix(&self, path: &[u8]) -> Option<usize> {
        // Every prefix of `path` is also a prefix of the last key that does not sort after it.
        let mut index = self.nodes.partition_point(|node| *node.key <= *path).checked_sub(1)?;
        while !path.starts_with(&self.nodes[index].key) {
            index = self.nodes[index].parent?;
        }
        Some(index)
    }
}

impl PrefixMap<Vec<usize>> {
    /// Maps each path to the indexes that it is paired with, in their order.
    pub fn from_indexed<'a>(paths: impl Iterator<Item = (usize, &'a str)>) -> Self {
        let mut sorted = BTreeMap::<_, Vec<_>>::new();
        for (index, path) in paths {
            sorted.entry(path.as_bytes().to_vec()).or_default().push(index);
        }
        Self::new(sorted)
    }
}

impl<T> Default for PrefixMap<T> {
    fn default() -> Self {
        Self { nodes: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::*;

    proptest! {
        #[test]
        fn the_result_is_that_of_a_linear_search(
            keys in btree_set("[ab]{1,4}", 0..12),
            path in "[ab]{0,6}",
        ) {
            let map = PrefixMap::new(keys.iter().map(|key| (key.clone().into(), key)).collect());
            let found: Vec<_> = map.prefixes_of(path.as_bytes()).map(|(_, key)| *key).collect();
            let expected: Vec<_> = keys.iter().rev().filter(|key| path.starts_with(*key)).collect();
            prop_assert_eq!(found, expected);
            let found: Vec<_> = map.starting_with(path.as_bytes()).map(|(_, key)| *key).collect();
            let expected: Vec<_> = keys.iter().filter(|key| key.starts_with(&path)).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
