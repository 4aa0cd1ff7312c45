//! Certificates and certificate requests whose private keys are in the HSM engine.
//!
//! The keys of roots, intermediates and servers all stay in the engine: rcgen writes the content,
//! the engine signs it, and this crate verifies the result before returning it. There are three
//! kinds of certificates (RFC 5280): a [`CaProfile`] describes one for a CA, a [`ServerProfile`]
//! one for a TLS server, and a [`ClientProfile`] one for a TLS client, whose key is in a file or in
//! the engine. Each is a special case of [`Profile`], which has all supported fields.
//!
//! ```no_run
//! # use std::{cell::RefCell, time::Duration};
//! # use hsm_certs::{CaProfile, Days, Issuer, RemoteKey, ServerNames, ServerProfile};
//! # use hsm_certs::{Validity, root_ca};
//! # use keycore_wire::KeySelector;
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let client = keycore_client::blocking::Client::connect(&[], Duration::from_secs(1))?;
//! let now = time::OffsetDateTime::now_utc();
//! let client = RefCell::new(client); // logged in
//! let ca_key = RemoteKey::load(&client, KeySelector::Label("ca".parse()?))?;
//! let ca = root_ca(
//!     &ca_key,
//!     &CaProfile::new("Example root".parse()?, Validity::starting(now, Days::new(3650)?)),
//! )?;
//!
//! let site_key = RemoteKey::load(&client, KeySelector::Label("www".parse()?))?;
//! let names = ServerNames::new(["localhost".parse()?, "127.0.0.1".parse()?, "::1".parse()?])?;
//! let profile = ServerProfile::new(names, Validity::starting(now, Days::new(365)?));
//! let site = Issuer::new(ca.chain_pem().as_bytes(), &ca_key)?
//!     .issue(&site_key.subject(), &profile)?;
//! println!("{}", site.chain_pem());
//! # Ok(()) }
//! ```

mod certificate;
mod chain;
mod challenge;
mod client;
mod constraints;
mod default_key;
mod distinguished_name;
mod encode;
mod error;
mod issuer;
mod key;
mod names;
mod objects;
mod pem;
mod placeholder;
mod profile;
mod request;
mod revocation;
mod site_status;
mod stored_site;
mod verify;
mod x509;

pub use certificate::{Certificate, CertificateSummary};
pub use chain::sort_chain;
pub use challenge::tls_alpn_challenge_for;
pub use client::{ClientKey, ClientKeyType};
pub use default_key::{DEFAULT_KEY_ALGORITHM, FALLBACK_KEY_ALGORITHM, is_key_type_refused};
pub use distinguished_name::DistinguishedName;
pub use error::Error;
pub use issuer::{Issuer, root_ca, self_signed};
pub use key::{RemoteKey, RemoteSigner, SubjectKey};
pub use names::{
    AlternativeName, DnsName, InvalidCertificateName, ServerNames, SubjectText, UriName,
    name_covers,
};
pub use objects::{ObjectStore, with_label};
use pem::secret_to_pem;
pub use pem::to_pem;
pub use placeholder::placeholder;
pub use profile::{
    CaProfile, ClientProfile, Days, Profile, Purpose, ServerProfile, Subject, Validity,
};
pub use request::{CertificateRequest, request, request_with_uris};
pub use revocation::{Revocation, RevocationList};
pub use site_status::{SiteState, SiteStatus};
pub use stored_site::{CertificateKind, Renewal, SiteTooLarge, StoredSite, dns_names};
