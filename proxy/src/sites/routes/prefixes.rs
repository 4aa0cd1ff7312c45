//! Finds the configured paths that are prefixes of a request's path, in logarithmic time.

use std::collections::BTreeMap;

/// A map from paths to values, searched by prefix.
pub(super) struct PrefixMap<T> {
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
    pub(super) fn new(sorted: BTreeMap<Vec<u8>, T>) -> Self {
        let mut map = Self::default();
        for (key, value) in sorted {
            let parent = map.longest_prefix(&key);
            map.nodes.push(Node { key, parent, value });
        }
        map
    }

    /// Returns the keys that are prefixes of `path` with their values, the longest first.
    pub(super) fn prefixes_of(&self, path: &[u8]) -> impl Iterator<Item = (&[u8], &T)> + Clone {
        let indexes = std::iter::successors(self.longest_prefix(path), |&i| self.nodes[i].parent);
        indexes.map(|index| (self.nodes[index].key.as_slice(), &self.nodes[index].value))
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
        }
    }
}
