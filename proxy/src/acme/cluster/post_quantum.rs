//! Creates and deletes the objects of the cluster's post-quantum certificates. Each has its own
//! lease and schedule, and exists only as long as its site is renewed by ACME.

use hsm_certs::{CertificateKind, Renewal, StoredSite};

use crate::acme::error::AcmeError;
use crate::acme::renew_now::{RenewError, find};
use crate::acme::state::Progress;
use crate::signing::SharedObjects;

/// Returns whether the post-quantum order of the site `name` may run now. If not, a later change of
/// the site's object causes another call. Blocks.
pub(super) fn prepare(objects: &dyn SharedObjects, name: &str) -> Result<bool, AcmeError> {
    let Some(label) = CertificateKind::PostQuantum.label(name) else { return Ok(false) };
    let existing = objects.all_labelled(&label)?;
    let classical = match find(objects, CertificateKind::Classical, name) {
        Ok((_, site)) => site,
        Err(RenewError::Engine(error)) => return Err(error.into()),
        Err(_) if existing.is_empty() => return Ok(false),
        Err(_) => {
            objects.delete_all(&existing)?;
            objects.put(&StoredSite::removal_marker())?;
            return Ok(false);
        }
    };
    if !is_settled(&classical) {
        return Ok(false);
    }
    if existing.is_empty() {
        let site = StoredSite::new(classical.name, Vec::new(), Some(Renewal::default()));
        objects.add(&StoredSite { kind: CertificateKind::PostQuantum, ..site }.content()?)?;
    }
    Ok(true)
}

/// Whether this is a classical ACME certificate that is not being ordered.
pub(super) fn is_settled(site: &StoredSite) -> bool {
    let Some(renewal) = &site.renewal else { return false };
    site.kind == CertificateKind::Classical
        && !site.chain.is_empty()
        && !renewal.is_forced
        && renewal.failure.is_none()
        && Progress::parse(&renewal.progress).order.is_none()
}
