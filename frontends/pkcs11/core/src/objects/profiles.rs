//! Profile objects, which advertise the PKCS#11 profiles that the token implements.

use cryptoki_sys::{
    CK_PROFILE_ID, CKA_CLASS, CKA_COPYABLE, CKA_DESTROYABLE, CKA_LABEL, CKA_MODIFIABLE,
    CKA_PRIVATE, CKA_PROFILE_ID, CKA_TOKEN, CKA_UNIQUE_ID, CKO_PROFILE, CKP_AUTHENTICATION_TOKEN,
    CKP_BASELINE_PROVIDER, CKP_EXTENDED_PROVIDER,
};

use crate::objects::SessionObject;
use crate::objects::unique_id::UniqueId;
use crate::template::Template;

/// Returns the profiles. The authentication token profile requires certificates.
pub(crate) fn all(has_certificates: bool) -> impl Iterator<Item = UniqueId> {
    let authentication = has_certificates.then_some(CKP_AUTHENTICATION_TOKEN);
    let profiles = [CKP_BASELINE_PROVIDER, CKP_EXTENDED_PROVIDER].into_iter().chain(authentication);
    profiles.map(UniqueId::Profile)
}

/// Returns the object of a profile.
pub(super) fn object(profile: CK_PROFILE_ID) -> SessionObject {
    let attributes = Template::default()
        .with_number(CKA_CLASS, CKO_PROFILE)
        .with_number(CKA_PROFILE_ID, profile)
        .with_flag(CKA_TOKEN, true)
        .with_flag(CKA_PRIVATE, false)
        .with_flag(CKA_MODIFIABLE, false)
        .with_flag(CKA_COPYABLE, false)
        .with_flag(CKA_DESTROYABLE, false)
        .with(CKA_LABEL, Vec::new())
        .with(CKA_UNIQUE_ID, UniqueId::Profile(profile).to_string().into_bytes());
    SessionObject { attributes, spki: Vec::new(), pair: None }
}
