//! Fixtures for the end-to-end tests. They start the real programs as a user would, and kill them
//! even if the test fails. The lower-level test kit is [`hsm_hosts`], which is partly re-exported.
//!
//! * [`Stack`]: `hsm-proxy dev` with its own directory and port
//! * [`ProxyProcess`]: `hsm-proxy run` on the engines of a stack, with its sd-notify messages
//! * [`StandaloneProxy`]: `hsm-proxy run` on any engines
//! * [`Installation`]: engines set up by an administrator, with their users' password files
//! * [`Token`]: such engines behind the PKCS#11 library
//! * [`KmsDevice`]: a second cluster that stands for AWS KMS
//! * [`Authority`]: an ACME certificate authority
//! * [`runtime`]: namespaces and images for a real Docker engine or Kubernetes node
//! * [`Browser`][]: Debian's Chromium
//! * [`Node`]: a real Kubernetes cluster with one node
//! * [`Machine`]: a simulated machine with systemd that runs the services
//! * [`nginx`], [`Upstream`]: web servers
//! * [`Load`]: clients that connect continuously
//! * [`writers`]: clients that change a cluster and record what was acknowledged
//! * [`memory`], [`files`], [`needle`]: search process memory and files for secrets
//! * [`KeyInventory`]: the types of all keys of an installation
//! * [`page`]: the commands and files of a page in docs, so that a test can follow it

mod arguments;
mod authority;
mod browser;
mod certificate;
pub mod files;
pub mod front;
mod key_inventory;
mod kms_device;
mod kms_mock;
mod load;
mod logins;
mod machine;
pub mod needle;
mod nginx;
mod node;
pub mod page;
pub mod runtime;
mod site;
mod stack;
mod standalone_proxy;
pub mod tls;
mod token;
mod upstream;
pub mod writers;

pub use arguments::Arguments;
pub use authority::{Authority, AuthorityOptions, AuthorityTools};
pub use browser::Browser;
pub use certificate::{ExternalKey, expired_certificate, self_signed, self_signed_for};
pub use front::ProxyProcess;
pub use hsm_hosts::{
    CommandOutput, OpensslAuthority, Orphan, PostgresServer, Program, address, binaries, binary,
    memory, namespaces, run, sample_or_full, tool, wait, write_private,
};
pub use key_inventory::KeyInventory;
pub use kms_device::KmsDevice;
pub use kms_mock::{KmsKey, KmsMock};
pub use load::Load;
pub use machine::Machine;
pub use nginx::nginx;
pub use node::Node;
pub use site::{Installation, InstallationOptions};
pub use stack::{Stack, StackOptions};
pub use standalone_proxy::{SiteConnection, StandaloneProxy};
pub use token::{Frozen, Library, Token, TokenOptions};
pub use upstream::Upstream;
