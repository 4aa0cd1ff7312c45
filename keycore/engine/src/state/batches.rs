//! Signs the handshakes of several jobs at once.
//!
//! The pipeline authorizes a request and leaves a [`BatchRequest`] in its job. The daemon passes
//! jobs that are queued together to [`Engine::sign_batch`], and then runs each as usual. The
//! pipeline authorizes it again, and uses the batch's signature if there is one. So a job that is
//! in no batch, or whose lane has failed, is signed by AWS-LC.

use core::sync::atomic::{AtomicBool, Ordering};

use keycore_evp::{BatchInput, BatchUnavailable, Failed, MAX_LANES, MultiBuffer};

use crate::session::job::{BatchRequest, Job};
use crate::state::Engine;

/// Intel's multi-buffer library, after it has passed its known-answer tests.
pub struct BatchSigner {
    library: MultiBuffer,
    has_failed: AtomicBool,
}

impl BatchSigner {
    /// Checks whether this build and this processor could use the library, without loading it.
    ///
    /// # Errors
    ///
    /// The reason why they can't.
    pub fn check_support() -> Result<(), BatchUnavailable> {
        if cfg!(feature = "fips") {
            Err(BatchUnavailable::Fips)
        } else if MultiBuffer::is_supported() {
            Ok(())
        } else {
            Err(BatchUnavailable::Processor)
        }
    }

    /// Loads the library and tests it. A damaged file can crash the process.
    ///
    /// # Errors
    ///
    /// The reason why the library is not used.
    pub fn load() -> Result<Self, BatchUnavailable> {
        Self::check_support()?;
        Ok(Self { library: MultiBuffer::load()?, has_failed: AtomicBool::new(false) })
    }

    /// The library's file name.
    pub fn name(&self) -> &'static str {
        self.library.name()
    }
}

impl Engine {
    /// Lets handshakes be signed in batches. See [`Job::batch_kind`].
    pub fn enable_batches(&mut self, signer: BatchSigner) {
        self.batch_signer = Some(signer);
    }

    /// Computes the signatures of up to [`MAX_LANES`] jobs of one [`Job::batch_kind`], if they are
    /// enough to save time. Each job still has to be run.
    pub fn sign_batch<'a>(&self, jobs: impl Iterator<Item = &'a mut Job>) {
        let Some(signer) = self.batch_signer() else { return };
        let requests: Vec<&mut BatchRequest> =
            jobs.filter_map(|job| job.batch.as_deref_mut()).take(MAX_LANES).collect();
        let Some(kind) = requests.first().map(|request| request.key.kind()) else { return };
        if requests.len() < kind.min_len() {
            return;
        }
        let inputs: Vec<_> = requests
            .iter()
            .map(|it| BatchInput { key: &it.key, mechanism: it.mechanism, message: &it.message })
            .collect();
        let results = signer.library.sign(kind, &inputs);
        for (request, result) in requests.into_iter().zip(results) {
            match result {
                Ok(signature) => request.signature = Some(signature),
                // No input causes this, so the library or the processor is at fault.
                Err(Failed) => {
                    signer.has_failed.store(true, Ordering::Relaxed);
                    let warning = format!(
                        "{} has failed to sign, so this engine no longer signs in batches; \
                         reinstall the library, and reload the engines",
                        signer.name()
                    );
                    self.set_warning("batches", Some(warning));
                }
            }
        }
    }

    /// Returns the library, unless there is none or it has failed.
    pub(crate) fn batch_signer(&self) -> Option<&BatchSigner> {
        self.batch_signer.as_ref().filter(|signer| !signer.has_failed.load(Ordering::Relaxed))
    }
}
