//! The access control of sites and routes: address lists, password files and authentication
//! services. `forward::access` applies it to requests.

mod addresses;
mod apr1;
pub(crate) mod credentials;
mod htpasswd;
mod network_list;
mod password_file;
mod queue;
mod sha_crypt;

use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use http::{HeaderMap, Uri};

use addresses::Addresses;
pub(crate) use addresses::address_warnings;
use credentials::Credentials;
use password_file::PasswordFile;
pub(crate) use password_file::{PasswordFiles, PasswordLoader};

use crate::config::{CopiedHeader, Network, Realm, SiteSettings, Template};
use crate::file_loader::{Effect, FileLoader};
use crate::http::respond::ForwardError;
use crate::upstream::{ServerGroup, ServerGroups};

/// The checks of a site or route. A request must pass all of them.
#[derive(Default)]
pub(crate) struct AccessControl {
    pub(crate) addresses: Option<Addresses>,
    /// The networks that skip the other two checks.
    exempt: Vec<Network>,
    pub(crate) basic_auth: Option<BasicAuth>,
    pub(crate) forward_auth: Option<ForwardAuth>,
    /// Whether it checks an address that may be a load balancer's. Then it admits nobody.
    lacks_address: bool,
}

/// HTTP Basic authentication (RFC 7617).
pub(crate) struct BasicAuth {
    /// `None` if the file can't be read. Then all requests are refused.
    pub(crate) file: Option<Arc<PasswordFile>>,
    pub(crate) realm: Realm,
}

/// A service that is asked about each request.
pub(crate) struct ForwardAuth {
    pub(crate) servers: Arc<ServerGroup>,
    pub(crate) target: Uri,
    pub(crate) copied_headers: Vec<CopiedHeader>,
    /// Where the client is sent if the service answers 401.
    pub(crate) redirect: Option<Template>,
}

/// Returns the first line of a password file whose user can't log in, and the reason.
pub(crate) fn first_unusable_password(text: &[u8]) -> Option<(usize, String)> {
    let (_, ignored) = htpasswd::parse(text);
    let mut lines = ignored.into_iter().filter(|it| it.1 != htpasswd::InvalidLine::Duplicate);
    lines.next().map(|(line, reason)| (line, reason.to_string()))
}

impl AccessControl {
    /// Returns `None` if the settings admit every request.
    pub(crate) fn from_settings(
        settings: &SiteSettings,
        upstreams: &ServerGroups,
        passwords: &PasswordLoader<'_>,
        files: &FileLoader<'_>,
    ) -> Option<Box<Self>> {
        let rules = settings.restrictions().access;
        let refuse = |path: &Path, error: &dyn Display| {
            let answer = match settings.stream {
                Some(_) => "the stream refuses clients",
                None => "where it applies, the site answers 503",
            };
            let reason = format!("{error}; {answer} until {} is repaired", path.display());
            files.fail(Effect::SomeRefused, &reason);
        };
        let basic_auth = rules.password_file.map(|path| BasicAuth {
            file: passwords.load(&path, files).inspect_err(|error| refuse(&path, error)).ok(),
            realm: settings.basic_auth_realm.clone().unwrap_or_default(),
        });
        let forward_auth = rules.service.map(|service| ForwardAuth {
            servers: upstreams.get(&service.destination),
            target: service.target.into(),
            copied_headers: settings.forward_auth_headers.clone(),
            redirect: settings.forward_auth_redirect.clone(),
        });
        let addresses = rules.addresses.map(|filter| Addresses::load(filter, files, &refuse));
        let exempt = rules.exempt;
        let has_checks = addresses.is_some() || basic_auth.is_some() || forward_auth.is_some();
        has_checks.then(|| {
            Box::new(Self { addresses, exempt, basic_auth, forward_auth, lacks_address: false })
        })
    }

    /// Whether the verdict depends on the client's address.
    pub(crate) fn uses_addresses(&self) -> bool {
        self.addresses.is_some() || !self.exempt.is_empty()
    }

    /// Makes sure that no client is admitted by its address, because some load balancers are not
    /// known. Their own addresses may be in an internal network, and are in no deny list.
    pub(crate) fn distrust_addresses(&mut self) {
        self.exempt.clear();
        self.lacks_address = self.addresses.is_some();
    }

    /// Returns the checks of a route that is selected by addresses that can't be trusted.
    pub(crate) fn without_address() -> Box<Self> {
        Box::new(Self { lacks_address: true, ..Self::default() })
    }

    /// Whether `allow` and `deny` admit a client.
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        !self.lacks_address && self.addresses.as_ref().is_none_or(|it| it.allows(address))
    }

    /// Like [`Self::allows`], with the error for the client.
    pub(crate) fn check_address(&self, address: IpAddr) -> Result<(), ForwardError> {
        if self.lacks_address {
            return Err(ForwardError::NoAddressFile);
        }
        self.addresses
            .as_ref()
            .filter(|it| !it.allows(address))
            .map_or(Ok(()), |it| Err(it.refusal()))
    }

    /// Whether a client is in `auth-exempt`.
    pub(crate) fn exempts(&self, address: IpAddr) -> bool {
        self.exempt.iter().any(|network| network.contains(address))
    }

    /// Whether the only check is that of the address, and a client passes it.
    pub(crate) fn admits_by_address(&self, address: IpAddr) -> bool {
        self.basic_auth.is_none() && self.forward_auth.is_none() && self.allows(address)
    }
}

impl BasicAuth {
    /// Checks the credentials of a request from `address`, and returns the user's name.
    pub(crate) async fn check(
        &self,
        headers: &HeaderMap,
        address: IpAddr,
    ) -> Result<Arc<[u8]>, ForwardError> {
        let file = self.file.as_ref().ok_or(ForwardError::NoPasswordFile)?;
        let refusal = |reason| ForwardError::Unauthorized {
            reason,
            challenge: Box::new(self.realm.challenge.clone()),
        };
        let credentials =
            Credentials::from_headers(headers).ok_or_else(|| refusal("no credentials"))?;
        let user = file.verify(credentials, address).await?;
        user.ok_or_else(|| refusal("wrong user name or password"))
    }
}
