//! A user's objects in the engines, of which each has a label of its own.

use core::cell::RefCell;

use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_wire::{
    CreateObject, DeleteObject, GivenLabel, IdempotencyKey, ListObjects, MAX_PAGE, ObjectContent,
    ObjectInfo, ObjectPage, ObjectsWanted, Refusal, RefusalCode, ReplaceObject,
};

/// How often an object is written that others change meanwhile.
const ATTEMPTS: usize = 8;

/// The engines' operations on objects. All block.
pub trait ObjectStore {
    /// A page of objects.
    ///
    /// # Errors
    ///
    /// The refusal of the engines, or why they were not reached. This holds for all methods.
    fn list(&self, request: &ListObjects) -> Result<ObjectPage, Error>;

    /// Stores an object.
    fn create(&self, request: &CreateObject) -> Result<ObjectInfo, Error>;

    /// Replaces an object that nobody else has changed.
    fn replace(&self, request: &ReplaceObject) -> Result<ObjectInfo, Error>;

    /// Deletes an object.
    fn delete(&self, request: DeleteObject) -> Result<(), Error>;

    /// Hands each page of a list to `take`, so that a long list need not be kept.
    fn each_page(
        &self,
        which: &ObjectsWanted,
        take: &mut dyn FnMut(ObjectPage),
    ) -> Result<(), Error> {
        let mut after = None;
        loop {
            let page = self.list(&ListObjects { which: which.clone(), after, limit: MAX_PAGE })?;
            after = page.objects.last().map(|last| last.id);
            let is_last = !page.more;
            take(page);
            if is_last {
                return Ok(());
            }
        }
    }

    /// The object with this label.
    fn labelled(&self, label: &GivenLabel) -> Result<Option<ObjectInfo>, Error> {
        Ok(self.list(&with_label(label.clone()))?.objects.pop())
    }

    /// Stores an object with a new label. Returns `None` if an earlier call has taken the label.
    fn add(&self, content: &ObjectContent) -> Result<Option<ObjectInfo>, Error> {
        // Engines make one object for each idempotency key, so labels are unique without a lock.
        let label = content.label.as_str().as_bytes();
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, label);
        let mut idempotency_key = IdempotencyKey([0; 16]);
        idempotency_key.0.copy_from_slice(&hash.as_ref()[..16]);
        match self.create(&CreateObject { idempotency_key, content: content.clone() }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::AlreadyExists => Ok(None),
            made => made.map(|made| Some(made).filter(|made| made.content == *content)),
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

    /// Stores an object, in place of the one with its label if there is one.
    fn put(&self, content: &ObjectContent) -> Result<ObjectInfo, Error> {
        for _ in 0..ATTEMPTS {
            let written = match self.labelled(&content.label)? {
                Some(old) => self.replace_unchanged(&old, content.clone())?,
                None => self.add(content)?,
            };
            if let Some(written) = written {
                return Ok(written);
            }
        }
        let detail = "others change the object all the time; try again";
        Err(Error::Refused(Refusal::new(RefusalCode::ChangedMeanwhile, detail)))
    }
}

/// The request for the object with this label.
pub fn with_label(label: GivenLabel) -> ListObjects {
    ListObjects { which: ObjectsWanted::WithLabel(label), after: None, limit: 1 }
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
