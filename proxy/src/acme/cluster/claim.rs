//! An exclusive lease for ordering one site's certificate.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hsm_certs::{CertificateKind, Renewal, StoredSite};
use keycore_sync::lock;
use keycore_wire::ObjectInfo;

use crate::acme::error::AcmeError;
use crate::signing::SharedObjects;

/// A site's object as this proxy last wrote it. Each write is a compare-and-swap on that version,
/// so a proxy that has lost its claim can't write, whatever its clock says. All methods block.
pub(in crate::acme) struct OrderClaim {
    objects: Arc<dyn SharedObjects>,
    written: Mutex<ObjectInfo>,
}

/// The result of an attempt to claim a site.
pub(super) enum Claim {
    /// The claim, and the site's state before it.
    Taken(Arc<OrderClaim>, Renewal),
    /// The site is not due, or another proxy has claimed it.
    NotNow,
    /// There is no ACME site of this name.
    NoSite,
}

impl OrderClaim {
    /// Claims a site if it is due, by postponing it by `lease`. With `is_early`, it also claims a
    /// site that is due so much later that no other proxy can hold its lease.
    pub(super) fn take(
        objects: Arc<dyn SharedObjects>,
        (kind, name): (CertificateKind, &str),
        now: u64,
        lease: Duration,
        is_early: bool,
    ) -> Result<Claim, AcmeError> {
        let Some(label) = kind.label(name) else { return Ok(Claim::NoSite) };
        // If several objects have this label, renew the first, because proxies serve that one.
        let mut labelled = objects.all_labelled(&label)?.into_iter();
        let Some(object) = labelled.next() else { return Ok(Claim::NoSite) };
        let claim = Self { objects, written: Mutex::new(object) };
        let Some((_, renewal)) = claim.read() else { return Ok(Claim::NoSite) };
        // The second lease period allows for the other proxy's clock.
        let is_free = renewal.due <= now || (is_early && renewal.due > now + 2 * lease.as_secs());
        if !is_free {
            return Ok(Claim::NotNow);
        }
        if labelled.len() > 0 {
            tracing::warn!(
                site = name,
                ignored = labelled.len(),
                "several objects have the label of this site, and only the first is served and \
                 renewed; see hsm object list"
            );
        }
        match claim.change(|renewal| renewal.due = now + lease.as_secs()) {
            Err(AcmeError::ClaimLost) => Ok(Claim::NotNow),
            taken => taken.map(|()| Claim::Taken(Arc::new(claim), renewal)),
        }
    }

    /// The site's certificates, and the state of their renewal.
    pub(in crate::acme) fn read(&self) -> Option<(Vec<Vec<u8>>, Renewal)> {
        let site = StoredSite::from_any_content(&self.written().content)?;
        Some((site.chain, site.renewal?))
    }

    /// Modifies the renewal state with `change`, and stores the result.
    pub(in crate::acme) fn change(
        &self,
        change: impl FnOnce(&mut Renewal),
    ) -> Result<(), AcmeError> {
        self.update(|site| {
            if let Some(renewal) = &mut site.renewal {
                change(renewal);
            }
        })
    }

    /// Stores a new chain, which also ends a request or a failure.
    pub(in crate::acme) fn install(
        &self,
        chain: Vec<Vec<u8>>,
        properties: Option<Vec<u8>>,
    ) -> Result<(), AcmeError> {
        self.update(|site| {
            (site.chain, site.properties) = (chain, properties);
            if let Some(renewal) = &mut site.renewal {
                (renewal.is_forced, renewal.failure) = (false, None);
            }
        })
    }

    fn update(&self, change: impl FnOnce(&mut StoredSite)) -> Result<(), AcmeError> {
        let mut written = self.written();
        let mut site =
            StoredSite::from_any_content(&written.content).ok_or(AcmeError::ClaimLost)?;
        change(&mut site);
        // A long chain leaves little space, and the rest must be stored even so.
        while site.content().is_err()
            && let Some(Renewal { failure: Some(failure), .. }) = &mut site.renewal
            && !failure.is_empty()
        {
            failure.truncate(failure.floor_char_boundary(failure.len() / 2));
        }
        *written = self
            .objects
            .replace_unchanged(&written, site.content()?)?
            .ok_or(AcmeError::ClaimLost)?;
        Ok(())
    }

    fn written(&self) -> MutexGuard<'_, ObjectInfo> {
        // The object is replaced whole, so a panic can't leave it inconsistent.
        lock(&self.written)
    }
}

impl PartialEq for OrderClaim {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for OrderClaim {}

impl fmt::Debug for OrderClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Claim(…)")
    }
}
