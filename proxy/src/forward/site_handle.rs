//! A worker's handles to sites. Cloning a site's `Arc` for each request would write to a reference
//! count that all workers share.

use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use crate::metrics::WorkerRequests;
use crate::sites::Site;

/// The number of handles that a worker keeps. Further sites take turns.
const MAX_HANDLES: usize = 1024;

/// The handles for one configuration, by [`Site::number`].
pub(crate) struct SiteHandles([Cell<Option<Rc<SiteHandle>>>; MAX_HANDLES]);

/// A site, with one worker's counters for it.
pub(crate) struct SiteHandle {
    site: Arc<Site>,
    pub(super) requests: Rc<WorkerRequests>,
}

impl SiteHandles {
    #[inline]
    pub(super) fn get(&self, site: &Arc<Site>) -> Rc<SiteHandle> {
        let slot = &self.0[site.number % MAX_HANDLES];
        let kept = slot.take().filter(|handle| Arc::ptr_eq(&handle.site, site));
        let handle = kept.unwrap_or_else(|| SiteHandle::new(site));
        slot.set(Some(Rc::clone(&handle)));
        handle
    }
}

impl Default for SiteHandles {
    fn default() -> Self {
        Self([const { Cell::new(None) }; MAX_HANDLES])
    }
}

impl SiteHandle {
    #[cold]
    fn new(site: &Arc<Site>) -> Rc<Self> {
        let requests = Rc::new(WorkerRequests::new(&site.requests));
        Rc::new(Self { site: Arc::clone(site), requests })
    }
}

impl Deref for SiteHandle {
    type Target = Site;

    #[inline]
    fn deref(&self) -> &Site {
        &self.site
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::tests::sites;

    #[test]
    fn requests_reuse_the_handle_of_their_own_site() {
        let table = sites(&[&["a.example"], &["b.example"]]);
        let [a, b] = ["a.example", "b.example"].map(|host| table.find(host).unwrap());
        let handles = SiteHandles::default();
        let held = [a, b, a, b, a].map(|site| handles.get(site));
        assert_eq!([a, b].map(Arc::strong_count), [2, 2], "the table and one handle");
        let same_number = sites(&[&["c.example"]]);
        assert_eq!(handles.get(same_number.find("c.example").unwrap()).name(), "c.example");
        assert_eq!(held[0].name(), "a.example");
    }
}
