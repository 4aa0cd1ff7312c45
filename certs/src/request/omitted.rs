//! Finds the parts of a request that its certificate lacks.

use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::prelude::{
    ParsedCriAttribute, ParsedExtension, X509Certificate, X509CertificationRequestInfo,
    X509Extension, X509Name,
};

use super::alternative_name;
use crate::distinguished_name::attribute_name;
use crate::x509::attribute_text;

pub(super) fn describe(
    request: &X509CertificationRequestInfo<'_>,
    certificate: &X509Certificate<'_>,
) -> Vec<String> {
    let name = |oid| oid2sn(oid, oid_registry()).map_or_else(|_| oid.to_string(), str::to_owned);
    let issued = certificate.extensions();
    let mut requested = subject_parts(&request.subject);
    for attribute in request.attributes() {
        let ParsedCriAttribute::ExtensionRequest(list) = attribute.parsed_attribute() else {
            // The value may be a password.
            requested.push(format!("the attribute {}", name(&attribute.oid)));
            continue;
        };
        for extension in &list.extensions {
            if !issued.iter().any(|it| it.oid == extension.oid && it.value == extension.value) {
                let whole = || vec![format!("the extension {}", name(&extension.oid))];
                requested.extend(extension_parts(extension).unwrap_or_else(whole));
            }
        }
    }
    let mut granted = subject_parts(certificate.subject());
    granted.extend(issued.iter().filter_map(extension_parts).flatten());
    requested.retain(|part| !granted.contains(part));
    requested
}

fn subject_parts(subject: &X509Name<'_>) -> Vec<String> {
    let parts = subject.iter_attributes();
    parts.map(|it| format!("{}={:?}", attribute_name(it.attr_type()), attribute_text(it))).collect()
}

/// Returns the parts of an extension that can be granted separately.
fn extension_parts(extension: &X509Extension<'_>) -> Option<Vec<String>> {
    Some(match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            let names = names.general_names.iter().map(alternative_name);
            names.map(|it| it.map_or_else(|other| other, |it| format!("the name {it}"))).collect()
        }
        ParsedExtension::KeyUsage(usage) => {
            usage.to_string().split(", ").map(|usage| format!("the key usage {usage}")).collect()
        }
        ParsedExtension::ExtendedKeyUsage(usage) => {
            let known = [
                usage.any.then_some("anyExtendedKeyUsage"),
                usage.server_auth.then_some("serverAuth"),
                usage.client_auth.then_some("clientAuth"),
                usage.code_signing.then_some("codeSigning"),
                usage.email_protection.then_some("emailProtection"),
                usage.time_stamping.then_some("timeStamping"),
                usage.ocsp_signing.then_some("OCSPSigning"),
            ];
            let known = known.into_iter().flatten().map(str::to_owned);
            let all = known.chain(usage.other.iter().map(ToString::to_string));
            all.map(|usage| format!("the usage {usage}")).collect()
        }
        ParsedExtension::BasicConstraints(basic) if basic.ca => {
            let length = basic.path_len_constraint.map(|it| format!("the path length {it}"));
            vec![length.unwrap_or_else(|| "an unlimited path length".to_owned())]
        }
        _ => return None,
    })
}
