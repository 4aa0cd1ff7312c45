//! Warnings about settings that read a request header which the proxy always drops first.

use http::HeaderName;

use super::{AddedField, Config, Part, Variable};
use crate::header_name::FoldedName;

/// Returns a warning for each such header in `match-headers`, added request headers and
/// `rate-limits`.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let has_load_balancers = !config.proxy.accept_forwarded_from.is_empty();
    let has_client_auth = config.sites.iter().any(|site| site.client_ca.is_some());
    let warning = |key: &str, name: &HeaderName| {
        let folded = FoldedName::new(name);
        let advice = if folded.is_forwarding_header() && !has_load_balancers {
            "if a load balancer sets it, list that in proxy.accept-forwarded-from"
        } else if folded.is_certificate_header() && !has_client_auth {
            "the proxy describes client certificates only for sites with client-auth"
        } else {
            return None;
        };
        Some(format!("{key}: {name} is always empty, because clients could forge it; {advice}"))
    };
    let conditions = config.route_rules.iter().flat_map(|rule| &rule.match_headers);
    let mut warnings: Vec<_> =
        conditions.filter_map(|condition| warning("match-headers", &condition.name)).collect();
    let of_sites =
        config.sites.iter().map(|it| [&it.add_request_headers, &it.append_request_headers]);
    let of_routes =
        config.route_rules.iter().map(|it| [&it.add_request_headers, &it.append_request_headers]);
    let keys = ["add-request-headers", "append-request-headers"];
    for (key, fields) in of_sites.chain(of_routes).flat_map(|lists| keys.into_iter().zip(lists)) {
        for template in fields.iter().map(AddedField::template) {
            for part in template.parts() {
                if let Part::Variable(Variable::Header(name)) = part {
                    warnings.extend(warning(key, name));
                }
            }
        }
    }
    let of_sites = config.sites.iter().flat_map(|site| &site.rate_limits);
    let of_routes = config.route_rules.iter().flat_map(|rule| rule.rate_limits.iter().flatten());
    for part in of_sites.chain(of_routes).flat_map(|limit| limit.key.parts()) {
        if let Part::Variable(Variable::Header(name)) = part {
            warnings.extend(warning("rate-limits", name));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_that_are_always_empty_are_reported() {
        let route = "[[route]]\nsite = 'a'\npath = '/b'\nto = 'respond:403'";
        let balancer = "[proxy]\naccept-forwarded-from = ['192.0.2.1']";
        let subject = "add-request-headers = ['X-A: $http_x_client_cert_subject']";
        for (keys, is_reported) in [
            (format!("{route}\nmatch-headers = ['X-Forwarded-For: ^10']"), true),
            (format!("{route}\nmatch-headers = ['X-Forwarded-For: ^10']\n{balancer}"), false),
            ("add-request-headers = ['X-A: $http_x_real_ip']".to_owned(), true),
            ("add-request-headers = ['X-A: $proxy_add_x_forwarded_for']".to_owned(), false),
            (subject.to_owned(), true),
            (format!("{subject}\nclient-auth = 'request'\nclient-ca = '/ca'"), false),
        ] {
            let text = format!("[[site]]\nhost = 'a'\ncert = '/c'\nto = 'http://b'\n{keys}");
            let warnings = Config::parse(&text).unwrap().warnings();
            let count = warnings.iter().filter(|text| text.contains("always empty")).count();
            assert_eq!(count, usize::from(is_reported), "{keys}: {warnings:?}");
        }
    }
}
