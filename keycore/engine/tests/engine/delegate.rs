//! Forwards methods of `Store` to a wrapped store, so a wrapper defines only what it changes.

/// Implements the listed methods of `Store` by calling them on a field.
///
/// For example, `delegate!(inner: revision, total);` inside `impl Store for Wrapper`.
macro_rules! delegate {
    ($field:tt: $($method:ident),+) => {
        $(delegate!(@method $field $method);)+
    };
    (@method $field:tt revision) => {
        fn revision(&mut self) -> Result<keycore_store::Revision, keycore_store::StoreError> {
            self.$field.revision()
        }
    };
    (@method $field:tt load) => {
        fn load(
            &mut self,
            kind: keycore_store::Kind,
            id: keycore_store::RecordId,
        ) -> Result<Option<keycore_store::Record>, keycore_store::StoreError> {
            self.$field.load(kind, id)
        }
    };
    (@method $field:tt find) => {
        fn find(
            &mut self,
            kind: keycore_store::Kind,
            tag: &keycore_store::IndexTag,
        ) -> Result<Option<keycore_store::Record>, keycore_store::StoreError> {
            self.$field.find(kind, tag)
        }
    };
    (@method $field:tt scan) => {
        fn scan(
            &mut self,
            kind: keycore_store::Kind,
            group: Option<&keycore_store::GroupTag>,
            after: Option<keycore_store::RecordId>,
            limit: usize,
        ) -> Result<Vec<keycore_store::Record>, keycore_store::StoreError> {
            self.$field.scan(kind, group, after, limit)
        }
    };
    (@method $field:tt scan_changed) => {
        fn scan_changed(
            &mut self,
            kind: keycore_store::Kind,
            group: &keycore_store::GroupTag,
            since: keycore_store::Revision,
            after: Option<keycore_store::RecordId>,
            limit: usize,
        ) -> Result<Vec<keycore_store::Record>, keycore_store::StoreError> {
            self.$field.scan_changed(kind, group, since, after, limit)
        }
    };
    (@method $field:tt count) => {
        fn count(
            &mut self,
            kind: keycore_store::Kind,
            group: Option<&keycore_store::GroupTag>,
        ) -> Result<u64, keycore_store::StoreError> {
            self.$field.count(kind, group)
        }
    };
    (@method $field:tt walk) => {
        fn walk(
            &mut self,
            after: Option<(keycore_store::Kind, keycore_store::RecordId)>,
            limit: usize,
        ) -> Result<Vec<(keycore_store::Kind, keycore_store::Record)>, keycore_store::StoreError> {
            self.$field.walk(after, limit)
        }
    };
    (@method $field:tt total) => {
        fn total(&mut self) -> Result<u64, keycore_store::StoreError> {
            self.$field.total()
        }
    };
    (@method $field:tt commit) => {
        fn commit(
            &mut self,
            base: keycore_store::Revision,
            changes: &[keycore_store::Change],
        ) -> Result<keycore_store::Revision, keycore_store::CommitError> {
            self.$field.commit(base, changes)
        }
    };
    (@method $field:tt erase) => {
        fn erase(&mut self) -> Result<keycore_store::Revision, keycore_store::StoreError> {
            self.$field.erase()
        }
    };
    (@method $field:tt purge) => {
        fn purge(
            &mut self,
            timeout: std::time::Duration,
        ) -> Result<bool, keycore_store::StoreError> {
            self.$field.purge(timeout)
        }
    };
    (@method $field:tt changes_since) => {
        fn changes_since(
            &mut self,
            since: keycore_store::Revision,
        ) -> Result<(keycore_store::Revision, keycore_store::Changes), keycore_store::StoreError> {
            self.$field.changes_since(since)
        }
    };
}

pub(crate) use delegate;
