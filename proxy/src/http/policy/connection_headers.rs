//! The added request headers that describe the client's connection, for authentication services.

use http::header::{AUTHORIZATION, COOKIE, HeaderName};
use http::request::Parts;

use crate::config::{AddedField, Part, Template, Variable};
use crate::header_name::FoldedName;
use crate::http::headers::RequestHead;
use crate::http::variables::RequestInfo;

/// The headers that the proxy has written before these rules apply.
const FORWARDING_HEADERS: [&str; 4] =
    ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];

/// The rules of `add-request-headers` that use a variable of the connection. A service must not get
/// the client's headers of these names.
#[derive(Default)]
pub(crate) struct ConnectionHeaders {
    removed: Vec<HeaderName>,
    /// Only values without other text, which could be the upstream's secret.
    added: Vec<(HeaderName, Template)>,
}

impl ConnectionHeaders {
    pub(super) fn new(fields: &[AddedField]) -> Self {
        let mut rules = Self::default();
        for field in fields {
            let template = field.template();
            let parts = template.parts();
            let has_credentials = field.name == AUTHORIZATION || field.name == COOKIE;
            // The service decides by these, so a rule for the upstream must not change them.
            let is_forwarding = FoldedName::new(&field.name).is_any(&FORWARDING_HEADERS);
            if has_credentials || is_forwarding || !parts.iter().any(describes_connection) {
                continue;
            }
            rules.removed.push(field.name.clone());
            if parts.iter().all(|part| describes_connection(part) || is_separator(part)) {
                rules.added.push((field.name.clone(), template));
            }
        }
        rules
    }

    /// Changes the `subrequest` that asks a service about `request`.
    pub(crate) fn apply(
        &self,
        subrequest: &mut RequestHead,
        info: &RequestInfo<'_>,
        request: &Parts,
    ) {
        for name in &self.removed {
            subrequest.remove(name);
        }
        for (name, template) in &self.added {
            if let Some(value) = info.header_value(template, request) {
                subrequest.append(name, value);
            }
        }
    }
}

fn describes_connection(part: &Part) -> bool {
    let Part::Variable(variable) = part else { return false };
    matches!(
        variable,
        Variable::RemoteAddr
            | Variable::RemotePort
            | Variable::ServerAddr
            | Variable::ServerProtocol
            | Variable::Scheme
            | Variable::Https
            | Variable::SslProtocol
            | Variable::SslCipher
            | Variable::SslJa4
            | Variable::SslServerName
            | Variable::SslClientVerify
            | Variable::SslClientSubject
            | Variable::SslClientIssuer
            | Variable::SslClientSerial
            | Variable::SslClientFingerprint
            | Variable::SslClientEscapedCert
    )
}

/// Whether a part is only punctuation, as in `$remote_addr:$remote_port`.
fn is_separator(part: &Part) -> bool {
    let Part::Text(text) = part else { return false };
    text.bytes().all(|byte| byte == b' ' || byte.is_ascii_punctuation())
}
