//! Evaluates the name constraints of a path on which webpki reports a violation.
//!
//! webpki supports only DNS names and IP addresses. It also reports a violation for each other kind
//! of name that is constrained, although clients accept those that comply.

use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::prelude::X509Certificate;

/// Whether the violation is certain.
pub(super) fn is_violated(path: &[&X509Certificate<'_>]) -> bool {
    let names = path[0].subject_alternative_name().ok().flatten();
    let names = names.map_or(&[][..], |it| &it.value.general_names);
    let mut is_supported = true;
    for constraints in path.iter().filter_map(|it| it.name_constraints().ok().flatten()) {
        let permitted = constraints.value.permitted_subtrees.as_deref().unwrap_or_default();
        let excluded = constraints.value.excluded_subtrees.as_deref().unwrap_or_default();
        for name in names {
            let permissions = matches(name, permitted);
            if matches(name, excluded).contains(&true)
                || (!permissions.is_empty() && !permissions.contains(&true))
            {
                return true;
            }
        }
        is_supported &= permitted
            .iter()
            .chain(excluded)
            .all(|it| matches!(it.base, GeneralName::DNSName(_) | GeneralName::IPAddress(_)));
    }
    is_supported
}

/// Returns whether `name` is in each subtree of its own kind (RFC 5280, section 4.2.1.10).
fn matches(name: &GeneralName<'_>, subtrees: &[GeneralSubtree<'_>]) -> Vec<bool> {
    let is_in = |subtree: &GeneralSubtree<'_>| match (name, &subtree.base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let is_below = has_suffix(name, &format!(".{}", base.trim_start_matches('.')));
            Some(base.is_empty() || is_below || name.eq_ignore_ascii_case(base))
        }
        (GeneralName::RFC822Name(address), GeneralName::RFC822Name(base)) => {
            Some(match base.find(['.', '@']) {
                _ if base.contains('@') => address.eq_ignore_ascii_case(base),
                Some(0) => has_suffix(address, base),
                _ => has_suffix(address, &format!("@{base}")),
            })
        }
        _ => None,
    };
    subtrees.iter().filter_map(is_in).collect()
}

fn has_suffix(name: &str, suffix: &str) -> bool {
    name.to_ascii_lowercase().ends_with(&suffix.to_ascii_lowercase())
}
