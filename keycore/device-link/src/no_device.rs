//! The back end of `uri = "none"`, for a link that only unseals with `unwrap-program`.

use keycore_link::device::KeyReference;
use keycore_wire::KeyAlgorithm;

use crate::backend::{Backend, Session};
use crate::failure::Fault;
use crate::protocol::{KeyDescription, SignRequest, Wrapped};

/// A device without keys. The engines still see its link, and so the link's unseal failures.
pub(crate) struct NoDevice;

impl Backend for NoDevice {
    fn description(&self) -> String {
        "unwrap-program only; it can't sign".into()
    }

    fn mechanisms(&self) -> Vec<String> {
        Vec::new()
    }

    fn max_sessions(&self) -> u16 {
        1
    }

    fn open_session(&mut self) -> Result<Box<dyn Session>, Fault> {
        Ok(Box::new(Self))
    }
}

impl Session for NoDevice {
    fn sign(&mut self, _request: &SignRequest) -> Result<Vec<u8>, Fault> {
        refuse()
    }

    fn generate(&mut self, _key: &KeyReference, _: KeyAlgorithm) -> Result<KeyDescription, Fault> {
        refuse()
    }

    fn describe(&mut self, _key: &str) -> Result<KeyDescription, Fault> {
        refuse()
    }

    fn destroy(&mut self, _key: &KeyReference) -> Result<(), Fault> {
        refuse()
    }

    fn create_wrapping_key(&mut self, _label: &str) -> Result<String, Fault> {
        refuse()
    }

    fn wrap(&mut self, _key: &str, _context: &str, _secret: &[u8]) -> Result<Wrapped, Fault> {
        refuse()
    }

    fn unwrap(&mut self, _key: &str, _context: &str, _: &Wrapped) -> Result<Vec<u8>, Fault> {
        refuse()
    }

    fn probe(&mut self) -> Result<(), Fault> {
        Ok(())
    }
}

fn refuse<T>() -> Result<T, Fault> {
    Err(Fault::refused("the link has uri = \"none\", so it has no keys"))
}
