//! Name constraints: the names that a CA may certify (RFC 5280, section 4.2.1.10). Clients reject a
//! certificate that violates them, so none is issued.

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::x509::{RelativeDistinguishedName, X509Name};

use crate::Error;
use crate::names::{DnsName, is_host};
use crate::x509::ip_address;

/// Maximum number of constraints listed in an error message.
const MAX_LISTED: usize = 5;

/// Checks all names in `certificate` against the constraints of one CA in its chain.
///
/// # Errors
///
/// [`Error::NotPermitted`] with the first name that violates them; [`Error::NotACa`] if the
/// constraints can't be read.
pub(crate) fn require_permitted(
    certificate: &X509Certificate<'_>,
    ca: &X509Certificate<'_>,
) -> Result<(), Error> {
    let constraints = ca
        .name_constraints()
        .map_err(|_| Error::NotACa { reason: "its name constraints can't be read" })?;
    let Some(constraints) = constraints else { return Ok(()) };
    let permitted = constraints.value.permitted_subtrees.as_deref().unwrap_or_default();
    let excluded = constraints.value.excluded_subtrees.as_deref().unwrap_or_default();
    for name in names(certificate) {
        let refused = |rule: String| Err(Error::NotPermitted { name: describe_name(&name), rule });
        if let Some(subtree) = excluded.iter().find(|subtree| overlaps(&name, &subtree.base)) {
            return refused(format!("{} is excluded", describe_subtree(subtree)));
        }
        // Constraints for one kind of name don't limit names of another kind.
        let same_kind: Vec<_> =
            permitted.iter().filter(|subtree| contains(&subtree.base, &name).is_some()).collect();
        if !same_kind.is_empty()
            && !same_kind.iter().any(|subtree| contains(&subtree.base, &name) == Some(true))
        {
            let list: Vec<_> = same_kind
                .iter()
                .take(MAX_LISTED)
                .map(|subtree| describe_subtree(subtree))
                .collect();
            return refused(format!("it permits only {}", list.join(", ")));
        }
    }
    Ok(())
}

/// All names that clients compare with constraints: the subject and the alternative names. If there
/// is no DNS name, also the common name, because OpenSSL then treats it as one.
fn names<'a>(certificate: &'a X509Certificate<'_>) -> Vec<GeneralName<'a>> {
    let alternative = certificate.subject_alternative_name().ok().flatten();
    let mut names =
        alternative.map(|extension| extension.value.general_names.clone()).unwrap_or_default();
    let has_dns = names.iter().any(|name| matches!(name, GeneralName::DNSName(_)));
    if !has_dns && !certificate.is_ca() {
        let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        names.extend(common.filter(|name| is_host(name)).map(GeneralName::DNSName));
    }
    if certificate.subject().iter_rdn().next().is_some() {
        names.push(GeneralName::DirectoryName(certificate.subject().clone()));
    }
    names
}

/// Whether the name is in this subtree; `None` if they are names of different kinds.
fn contains(base: &GeneralName<'_>, name: &GeneralName<'_>) -> Option<bool> {
    match (base, name) {
        (GeneralName::DNSName(base), GeneralName::DNSName(name)) => {
            Some(in_dns_subtree(name, base))
        }
        (GeneralName::IPAddress(base), GeneralName::IPAddress(name)) => {
            Some(in_network(name, base))
        }
        (GeneralName::DirectoryName(base), GeneralName::DirectoryName(name)) => {
            Some(in_directory_subtree(name, base))
        }
        (GeneralName::URI(base), GeneralName::URI(uri)) => {
            Some(uri_host(uri).is_some_and(|host| in_host_subtree(host, base)))
        }
        (GeneralName::RFC822Name(base), GeneralName::RFC822Name(address)) => {
            let host = address.rsplit('@').next().unwrap_or(address);
            Some(address.eq_ignore_ascii_case(base) || in_host_subtree(host, base))
        }
        _ => None,
    }
}

/// Whether the name is in an excluded subtree, or is a wildcard that covers a name in it.
fn overlaps(name: &GeneralName<'_>, base: &GeneralName<'_>) -> bool {
    let covers = match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let parent = base.split_once('.').map(|(_, parent)| parent);
            name.strip_prefix("*.").is_some_and(|suffix| {
                parent.is_some_and(|parent| parent.eq_ignore_ascii_case(suffix))
            })
        }
        // Any constraint on URIs forbids those without a host name.
        (GeneralName::URI(uri), GeneralName::URI(_)) => uri_host(uri).is_none(),
        _ => false,
    };
    covers || contains(base, name) == Some(true)
}

/// Whether `name` equals `base` or is a subdomain of it. If `base` starts with a dot, only
/// subdomains match. No standard specifies this, but OpenSSL and webpki behave this way.
fn in_dns_subtree(name: &str, base: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let base = base.to_ascii_lowercase();
    match base.strip_prefix('.') {
        _ if base.is_empty() => true,
        Some(_) => name.ends_with(&base),
        None => name
            .strip_suffix(&base)
            .is_some_and(|labels| labels.is_empty() || labels.ends_with('.')),
    }
}

/// For URIs and e-mail addresses, `base` is a single host unless it starts with a dot.
fn in_host_subtree(host: &str, base: &str) -> bool {
    host.eq_ignore_ascii_case(base) || (base.starts_with('.') && in_dns_subtree(host, base))
}

/// Returns the host of a URI whose authority is only a DNS name and an optional port.
fn uri_host(uri: &str) -> Option<&str> {
    let authority = uri.split_once(':')?.1.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, "0"));
    (host.parse::<DnsName>().is_ok() && port.parse::<u16>().is_ok()).then_some(host)
}

/// Whether an address is in a subtree, which consists of an address and a mask.
fn in_network(address: &[u8], base: &[u8]) -> bool {
    let (network, mask) = base.split_at(base.len() / 2);
    let bits = address.iter().zip(network).zip(mask);
    network.len() == address.len() && bits.into_iter().all(|((a, n), mask)| a & mask == n & mask)
}

fn in_directory_subtree(name: &X509Name<'_>, base: &X509Name<'_>) -> bool {
    let same = |left: &RelativeDistinguishedName<'_>, right: &RelativeDistinguishedName<'_>| {
        left.iter().count() == right.iter().count()
            && left.iter().zip(right.iter()).all(|(left, right)| {
                left.attr_type() == right.attr_type()
                    && left.as_slice().eq_ignore_ascii_case(right.as_slice())
            })
    };
    let mut parts = name.iter_rdn();
    base.iter_rdn().all(|base| parts.next().is_some_and(|part| same(part, base)))
}

fn describe_name(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
            (*name).to_owned()
        }
        GeneralName::IPAddress(bytes) => {
            ip_address(bytes).map_or_else(|| "an address".to_owned(), |ip| ip.to_string())
        }
        GeneralName::DirectoryName(name) => format!("the subject {name}"),
        _ => "a name of another kind".to_owned(),
    }
}

fn describe_subtree(subtree: &GeneralSubtree<'_>) -> String {
    match &subtree.base {
        GeneralName::IPAddress(bytes) => {
            let (network, mask) = bytes.split_at(bytes.len() / 2);
            let bits: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
            ip_address(network).map_or_else(|| "a network".to_owned(), |ip| format!("{ip}/{bits}"))
        }
        name => describe_name(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_subtrees_match_whole_labels() {
        for (name, base, is_contained) in [
            ("example.net", "example.net", true),
            ("WWW.Example.net", "example.net", true),
            ("*.example.net", "example.net", true),
            ("badexample.net", "example.net", false),
            ("example.net", ".example.net", false),
            ("www.example.net", ".example.net", true),
            ("anything", "", true),
        ] {
            assert_eq!(in_dns_subtree(name, base), is_contained, "{name} in {base}");
        }
        let dns = GeneralName::DNSName;
        assert!(overlaps(&dns("*.example.net"), &dns("www.example.net")), "a wildcard covers it");
        assert!(!overlaps(&dns("*.example.net"), &dns("a.b.example.net")));
    }

    #[test]
    fn networks_match_only_their_address_family() {
        let net = [10, 0, 0, 0, 255, 0, 0, 0];
        assert!(in_network(&[10, 1, 2, 3], &net) && !in_network(&[11, 1, 2, 3], &net));
        assert!(!in_network(&[10; 16], &net));
    }
}
