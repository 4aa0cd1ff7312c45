//! A user's objects in the engines, addressed by label.
//!
//! The engines don't enforce unique labels. A method that takes a label therefore applies to all
//! objects with that label, or fails if there are several.

use core::cell::RefCell;

use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_wire::{
    CreateObject, DeleteObject, GivenLabel, IdempotencyKey, ListObjects, MAX_PAGE, ObjectContent,
    ObjectFilter, ObjectInfo, ObjectPage, Refusal, RefusalCode, ReplaceObject,
};

/// Maximum number of attempts to write an object that is being modified concurrently. An attempt
/// fails only if another client's has succeeded, so this many concurrent writers all succeed.
const MAX_ATTEMPTS: usize = 256;

/// Blocking operations on the objects in the engines.
pub trait ObjectStore {
    /// Returns one page of objects.
    ///
    /// # Errors
    ///
    /// All methods fail if the engines refuse the request or are unreachable.
    fn list(&self, request: &ListObjects) -> Result<ObjectPage, Error>;

    /// Stores an object.
    fn create(&self, request: &CreateObject) -> Result<ObjectInfo, Error>;

    /// Replaces an object if it still has the expected version.
    fn replace(&self, request: &ReplaceObject) -> Result<ObjectInfo, Error>;

    /// Deletes an object.
    fn delete(&self, request: DeleteObject) -> Result<(), Error>;

    /// Calls `on_page` with each page of a listing, so that a long list need not be held in memory.
    fn each_page(
        &self,
        selector: &ObjectFilter,
        on_page: &mut dyn FnMut(ObjectPage),
    ) -> Result<(), Error> {
        let mut after = None;
        loop {
            let page =
                self.list(&ListObjects { which: selector.clone(), after, limit: MAX_PAGE })?;
            after = page.objects.last().map(|last| last.id);
            let is_last = !page.more;
            on_page(page);
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns all objects with this label. The first is the one that [`with_label`] finds.
    fn all_labelled(&self, label: &GivenLabel) -> Result<Vec<ObjectInfo>, Error> {
        let mut objects = Vec::new();
        let selector = ObjectFilter::WithLabel(label.clone());
        self.each_page(&selector, &mut |page| objects.extend(page.objects))?;
        Ok(objects)
    }

    /// Returns the only object with this label.
    ///
    /// # Errors
    ///
    /// Also [`RefusalCode::AlreadyExists`] if several objects have the label.
    fn labelled(&self, label: &GivenLabel) -> Result<Option<ObjectInfo>, Error> {
        let mut objects = self.all_labelled(label)?;
        if objects.len() > 1 {
            let detail = format!("{} objects have the label {label}", objects.len());
            return Err(Error::Refused(Refusal::new(RefusalCode::AlreadyExists, detail)));
        }
        Ok(objects.pop())
    }

    /// Deletes these objects. One that is already gone is not an error.
    fn delete_all(&self, objects: &[ObjectInfo]) -> Result<(), Error> {
        objects.iter().try_for_each(|object| {
            match self.delete(DeleteObject { object: object.id }) {
                Err(Error::Refused(Refusal { code: RefusalCode::NotFound, .. })) => Ok(()),
                deleted => deleted,
            }
        })
    }

    /// Stores an object with a new label. Returns `None` if an earlier call has taken the label.
    fn add(&self, content: &ObjectContent) -> Result<Option<ObjectInfo>, Error> {
        // Engines create one object per idempotency key, so labels are unique without a lock.
        let label = content.label.as_str().as_bytes();
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, label);
        let mut idempotency_key = IdempotencyKey([0; 16]);
        idempotency_key.0.copy_from_slice(&hash.as_ref()[..16]);
        match self.create(&CreateObject { idempotency_key, content: content.clone() }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::AlreadyExists => Ok(None),
            created => {
                created.map(|created| Some(created).filter(|created| created.content == *content))
            }
        }
    }

    /// Replaces `old`. Returns `None` if it was changed or deleted meanwhile.
    fn replace_unchanged(
        &self,
        old: &ObjectInfo,
        content: ObjectContent,
    ) -> Result<Option<ObjectInfo>, Error> {
        match self.replace(&ReplaceObject { object: old.id, expected: old.version, content }) {
            Err(Error::Refused(Refusal {
                code: RefusalCode::ChangedMeanwhile | RefusalCode::NotFound,
                ..
            })) => Ok(None),
            replaced => replaced.map(Some),
        }
    }

    /// Stores one object in place of `old`, the result of [`Self::all_labelled`]. Returns `None` if
    /// another client has written the label since then.
    fn replace_all(
        &self,
        old: &[ObjectInfo],
        content: &ObjectContent,
    ) -> Result<Option<ObjectInfo>, Error> {
        let Some((first, duplicates)) = old.split_first() else { return self.add(content) };
        let written = self.replace_unchanged(first, content.clone())?;
        if written.is_some() {
            self.delete_all(duplicates)?;
        }
        Ok(written)
    }

    /// Stores an object in place of all those with its label.
    fn put(&self, content: &ObjectContent) -> Result<ObjectInfo, Error> {
        self.update(&content.label, &|_| content.clone())
    }

    /// Like [`Self::put`], for content that depends on the objects that it replaces. `build` is
    /// called again if another client has changed them meanwhile.
    fn update(
        &self,
        label: &GivenLabel,
        build: &dyn Fn(&[ObjectInfo]) -> ObjectContent,
    ) -> Result<ObjectInfo, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let old = self.all_labelled(label)?;
            if let Some(written) = self.replace_all(&old, &build(&old))? {
                return Ok(written);
            }
        }
        let detail = "the object keeps being modified concurrently; try again";
        Err(Error::Refused(Refusal::new(RefusalCode::ChangedMeanwhile, detail)))
    }
}

/// Returns the request that lists the first object with this label.
pub fn with_label(label: GivenLabel) -> ListObjects {
    ListObjects { which: ObjectFilter::WithLabel(label), after: None, limit: 1 }
}

impl ObjectStore for RefCell<Client> {
    fn list(&self, request: &ListObjects) -> Result<ObjectPage, Error> {
        self.borrow_mut().call(request)
    }

    fn create(&self, request: &CreateObject) -> Result<ObjectInfo, Error> {
        self.borrow_mut().call(request)
    }

    fn replace(&self, request: &ReplaceObject) -> Result<ObjectInfo, Error> {
        self.borrow_mut().call(request)
    }

    fn delete(&self, request: DeleteObject) -> Result<(), Error> {
        self.borrow_mut().call(&request).map(drop)
    }
}
