//! Starts the real programs as a user would, and ends them even if the test fails.
//!
//! * [`Stack`]: `hsm-proxy dev` with its own directory and port
//! * [`Front`]: `hsm-proxy run` beside it, with its messages to the service manager
//! * [`Site`]: engines that an administrator has set up, with the files of their users
//! * [`Token`]: such engines as programs see them by PKCS#11
//! * [`Authority`]: a certificate authority that speaks ACME
//! * [`OpensslAuthority`]: a certificate authority that signs requests from files
//! * [`containers`]: images and `docker/compose.yaml`, run without a container engine
//! * [`Browser`][]: Debian's Chromium
//! * [`Machine`]: a machine with systemd that runs the services
//! * [`hsm_hosts`]: several hosts, each with engines, in a network of their own
//! * [`nginx`]: a web server
//! * [`PostgresServer`]: a database server and its standbys
//! * [`Program`]: any other process that a test starts; [`Orphan`]: one that such a process starts
//! * [`Load`]: clients that make handshakes all the time
//! * [`address`]: reserved ports, and waiting until a program listens
//! * [`writers`]: clients that change a cluster and remember what was acknowledged
//! * [`memory`], [`files`]: search the memory of processes, and files, for secrets
//! * [`page`]: the commands and files of a page in docs, so that a test follows it
//! * [`needle`]: the forms in which a secret may appear
//! * [`tool`]: system programs and privileges that a test has declared

mod arguments;
mod authority;
mod browser;
mod certificate;
pub mod containers;
pub mod files;
pub mod front;
mod load;
mod machine;
pub mod memory;
pub mod needle;
mod nginx;
pub mod page;
mod site;
mod stack;
mod token;
mod upstream;
pub mod writers;

pub use arguments::Arguments;
pub use authority::{Authority, AuthorityOptions, AuthorityTools};
pub use browser::Browser;
pub use certificate::{ExternalKey, self_signed};
pub use front::Front;
pub use hsm_hosts::{
    Finished, OpensslAuthority, Orphan, PostgresServer, Program, address, binaries, binary,
    namespaces, run, tool, wait, write_private,
};
pub use load::Load;
pub use machine::Machine;
pub use nginx::nginx;
pub use site::{Site, SiteOptions};
pub use stack::{Stack, StackOptions};
pub use token::{Frozen, Library, Token, TokenOptions};
pub use upstream::Upstream;
