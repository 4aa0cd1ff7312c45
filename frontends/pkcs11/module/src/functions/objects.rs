//! Object management and searches.

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_ULONG};

use crate::MODULE;
use crate::arguments::{Attributes, Out, OutSlice};
use crate::export::exported;

exported! {
    /// Creates an object.
    fn C_CreateObject(
        session: CK_SESSION_HANDLE,
        template[count]: Attributes,
        object: Out<CK_OBJECT_HANDLE>,
    ) {
        object.fill(|| MODULE.create_object(session, &template.template()?))
    }

    /// Copies an object.
    fn C_CopyObject(
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        template[count]: Attributes,
        copy: Out<CK_OBJECT_HANDLE>,
    ) {
        copy.fill(|| MODULE.copy_object(session, object, &template.template()?))
    }

    /// Deletes an object.
    fn C_DestroyObject(session: CK_SESSION_HANDLE, object: CK_OBJECT_HANDLE) {
        MODULE.destroy_object(session, object)
    }

    /// Returns the size of an object.
    fn C_GetObjectSize(
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        size: Out<CK_ULONG>,
    ) {
        size.fill(|| MODULE.object_size(session, object))
    }

    /// Reads attributes.
    fn C_GetAttributeValue(
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        template[count]: Attributes,
    ) {
        template.write_answers(&MODULE.attributes(session, object, &template.kinds()?)?)
    }

    /// Changes attributes.
    fn C_SetAttributeValue(
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        template[count]: Attributes,
    ) {
        MODULE.set_attributes(session, object, &template.template()?)
    }

    /// Begins a search for objects with these attributes.
    fn C_FindObjectsInit(session: CK_SESSION_HANDLE, template[count]: Attributes) {
        MODULE.find_init(session, &template.template()?)
    }

    /// Returns the next results of a search.
    fn C_FindObjects(
        session: CK_SESSION_HANDLE,
        objects[max_count]: OutSlice<CK_OBJECT_HANDLE>,
        count: Out<CK_ULONG>,
    ) {
        count.fill(|| {
            if let Some(max) = objects.len_if_null()
                && let Some(remaining) = MODULE.count_remaining(session)
            {
                return Ok(max.min(remaining as CK_ULONG));
            }
            let found = MODULE.find(session, objects.len()?)?;
            objects.write(0, &found)?;
            Ok(found.len() as CK_ULONG)
        })
    }

    /// Ends a search.
    fn C_FindObjectsFinal(session: CK_SESSION_HANDLE) {
        MODULE.find_final(session)
    }
}
