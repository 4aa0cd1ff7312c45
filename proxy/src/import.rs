//! Gives the nginx importer the proxy's parsers, and tests its output with the proxy's router.

#[cfg(test)]
mod tests;

use hsm_proxy_config::import::Parsers;
pub(crate) use hsm_proxy_config::import::{ImportError, Source, run};

use crate::access::first_unusable_password;
use crate::certs::chain::Chain;

pub(crate) const PARSERS: Parsers = Parsers {
    certificate_names: |der, path| {
        let chain = Chain::from_der(vec![der.to_vec().into()], path).ok()?;
        Some(chain.names().to_vec())
    },
    first_unusable_password,
};
