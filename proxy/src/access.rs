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

pub(crate) use addresses::{Addresses, address_warnings};
use credentials::Credentials;
use password_file::PasswordFile;
pub(crate) use password_file::{PasswordFiles, PasswordLoader};

use crate::config::{CopiedHeader, Network, Realm, Restriction, SiteSettings, Template};
use crate::file_loader::{Effect, FileLoader};
use crate::http::respond::ForwardError;
use crate::upstream::{ServerGroup, ServerGroups};

/// The checks of a site or route. A request must pass all of them.
#[derive(Clone, Default)]
pub(crate) struct AccessControl {
    /// The lists of each table, the outermost first.
    pub(crate) addresses: Vec<Addresses>,
    /// The networks that skip the other two checks.
    pub(crate) exempt: Vec<Network>,
    pub(crate) basic_auth: Option<BasicAuth>,
    pub(crate) forward_auth: Option<ForwardAuth>,
    /// Whether it admits only requests that an upstream has redirected.
    pub(crate) is_internal: bool,
    /// Whether it checks an address that may be a load balancer's. Then it admits nobody.
    lacks_address: bool,
}

/// HTTP Basic authentication (RFC 7617).
#[derive(Clone)]
pub(crate) struct BasicAuth {
    /// `None` if the file can't be read. Then all requests are refused.
    pub(crate) file: Option<Arc<PasswordFile>>,
    pub(crate) realm: Realm,
}

/// A service that is asked about each request.
#[derive(Clone)]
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
        let load = |filter| Addresses::load(filter, files, &refuse);
        let addresses: Vec<_> = rules.addresses.into_iter().map(load).collect();
        let exempt = rules.exempt;
        let is_internal = rules.is_internal;
        let has_checks =
            !addresses.is_empty() || basic_auth.is_some() || forward_auth.is_some() || is_internal;
        has_checks.then(|| {
            Box::new(Self {
                addresses,
                exempt,
                basic_auth,
                forward_auth,
                is_internal,
                lacks_address: false,
            })
        })
    }

    /// Returns the check of one kind, if there is one.
    pub(crate) fn only(&self, kind: Restriction) -> Option<Self> {
        let of_addresses = |addresses: Vec<_>| {
            let lacks_address = self.lacks_address;
            (!addresses.is_empty()).then(|| Self { addresses, lacks_address, ..Self::default() })
        };
        let lists = self.addresses.iter();
        let login = Self { exempt: self.exempt.clone(), ..Self::default() };
        match kind {
            Restriction::Allow => {
                of_addresses(lists.filter(|it| it.filter().has_allow_list()).cloned().collect())
            }
            Restriction::Deny => of_addresses(lists.filter_map(Addresses::deny_list).collect()),
            Restriction::Password => {
                Some(Self { basic_auth: Some(self.basic_auth.clone()?), ..login })
            }
            Restriction::Service => {
                Some(Self { forward_auth: Some(self.forward_auth.clone()?), ..login })
            }
            Restriction::Internal => {
                self.is_internal.then(|| Self { is_internal: true, ..Self::default() })
            }
            Restriction::RateLimits | Restriction::Tls => None,
        }
    }

    /// Replaces the keys that only configure a login by those of the settings for its kind.
    pub(crate) fn configure_logins(&mut self, settings_for: impl Fn(Restriction) -> SiteSettings) {
        if let Some(basic_auth) = &mut self.basic_auth {
            let settings = settings_for(Restriction::Password);
            basic_auth.realm = settings.basic_auth_realm.unwrap_or_default();
        }
        if let Some(service) = &mut self.forward_auth {
            let settings = settings_for(Restriction::Service);
            service.copied_headers = settings.forward_auth_headers;
            service.redirect = settings.forward_auth_redirect;
        }
    }

    /// Requires a login from the clients that are not in one of these networks.
    pub(crate) fn narrow_exemption(&mut self, networks: &[Network]) {
        let common = |own: Network| networks.iter().filter_map(move |it| it.intersection(&own));
        self.exempt = self.exempt.iter().copied().flat_map(common).collect();
    }

    /// Whether the verdict depends on the client's address.
    pub(crate) fn uses_addresses(&self) -> bool {
        !self.addresses.is_empty() || !self.exempt.is_empty()
    }

    /// Makes sure that no client is admitted by its address, because some load balancers are not
    /// known. Their own addresses may be in an internal network, and are in no deny list.
    pub(crate) fn distrust_addresses(&mut self) {
        self.exempt.clear();
        self.lacks_address = !self.addresses.is_empty();
    }

    /// Returns the checks of a route that is selected by addresses that can't be trusted.
    pub(crate) fn without_address() -> Box<Self> {
        Box::new(Self { lacks_address: true, ..Self::default() })
    }

    /// Whether `allow` and `deny` admit a client.
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        !self.lacks_address && self.addresses.iter().all(|it| it.allows(address))
    }

    /// Like [`Self::allows`], with the error for the client.
    pub(crate) fn check_address(&self, address: IpAddr) -> Result<(), ForwardError> {
        if self.lacks_address {
            return Err(ForwardError::NoAddressFile);
        }
        match self.addresses.iter().find(|it| !it.allows(address)) {
            Some(lists) => Err(lists.refusal()),
            None => Ok(()),
        }
    }

    /// Whether a client is in `auth-exempt`.
    pub(crate) fn exempts(&self, address: IpAddr) -> bool {
        self.exempt.iter().any(|network| network.contains(address))
    }

    /// Whether the only check is that of the address, and a client passes it.
    pub(crate) fn admits_by_address(&self, address: IpAddr) -> bool {
        self.basic_auth.is_none()
            && self.forward_auth.is_none()
            && !self.is_internal
            && self.allows(address)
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
