//! The variables of AWS's tools in `[env]`. Each one is supported, harmless or refused.

use std::collections::BTreeMap;

use super::connection::proxies;

pub(super) const CREDENTIALS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
pub(super) const CONFIG_FILE: &str = "AWS_CONFIG_FILE";
pub(super) const PROFILE: &str = "AWS_PROFILE";
pub(super) const TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const ROLE: &str = "AWS_ROLE_ARN";
const SESSION_NAME: &str = "AWS_ROLE_SESSION_NAME";
pub(super) const CONTAINER_URIS: [&str; 2] =
    ["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI"];
const CONTAINER_TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
const CONTAINER_TOKEN: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN";
const METADATA_URL: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
pub(super) const METADATA_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";

pub(super) const URL: &str = "AWS_ENDPOINT_URL";
pub(super) const KMS_URL: &str = "AWS_ENDPOINT_URL_KMS";
pub(super) const STS_URL: &str = "AWS_ENDPOINT_URL_STS";
pub(super) const FIPS: &str = "AWS_USE_FIPS_ENDPOINT";
pub(super) const DUAL_STACK: &str = "AWS_USE_DUALSTACK_ENDPOINT";
pub(super) const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
pub(super) const PROXY: [&str; 2] = ["HTTPS_PROXY", "https_proxy"];
pub(super) const NO_PROXY: [&str; 2] = ["NO_PROXY", "no_proxy"];

/// The variables that ECS and EKS set for a container, which no configuration file can know.
const PLATFORM_VARIABLES: [&str; 7] = [
    TOKEN_FILE,
    ROLE,
    SESSION_NAME,
    CONTAINER_URIS[0],
    CONTAINER_URIS[1],
    CONTAINER_TOKEN_FILE,
    CONTAINER_TOKEN,
];

/// The variables that have no effect without one of some others.
const REQUIREMENTS: [(&str, &[&str]); 5] = [
    (PROFILE, &[CREDENTIALS_FILE, CONFIG_FILE]),
    (TOKEN_FILE, &[ROLE]),
    (ROLE, &[TOKEN_FILE]),
    (SESSION_NAME, &[TOKEN_FILE]),
    (CONTAINER_TOKEN_FILE, &CONTAINER_URIS),
];

/// The sets of variables of which only one takes effect.
const CONFLICTS: [(&[&str], &[&str]); 4] = [
    (&[CREDENTIALS_FILE, CONFIG_FILE], &[TOKEN_FILE]),
    (&[CREDENTIALS_FILE, CONFIG_FILE, TOKEN_FILE], &CONTAINER_URIS),
    (&[CONTAINER_URIS[0]], &[CONTAINER_URIS[1]]),
    (&[FIPS, DUAL_STACK], &[URL, KMS_URL, STS_URL]),
];

/// Checks `[env]`, and adds the platform's variables unless it names a role itself. `inherited`
/// looks up the link's own environment.
pub(crate) fn prepare_environment(
    env: &mut BTreeMap<String, String>,
    region: &str,
    inherited: impl Fn(&str) -> Option<String>,
) -> Result<(), EnvironmentError> {
    env.iter().try_for_each(|(name, value)| check_variable(name, value, region))?;
    let first_set = |names: &[&'static str]| {
        let is_on = |value: &String| !value.eq_ignore_ascii_case("false");
        names.iter().copied().find(|name| env.get(*name).is_some_and(is_on))
    };
    for (name, required) in REQUIREMENTS {
        let is_default = |value: &String| name == PROFILE && value == "default";
        if env.get(name).is_some_and(|value| !is_default(value)) && first_set(required).is_none() {
            return Err(EnvironmentError::Incomplete(name, required.join(" or ")));
        }
    }
    for (some, others) in CONFLICTS {
        if let Some((one, other)) = first_set(some).zip(first_set(others))
            && !(one == FIPS && env.get(other).is_some_and(|url| url.contains("-fips.")))
        {
            return Err(EnvironmentError::Conflict(one, other));
        }
    }
    for [upper, lower] in [PROXY, NO_PROXY] {
        if env.get(upper).zip(env.get(lower)).is_some_and(|(one, other)| one != other) {
            return Err(EnvironmentError::Conflict(upper, lower));
        }
    }
    if first_set(&PLATFORM_VARIABLES).is_none() && !env.contains_key(METADATA_URL) {
        let variables = PLATFORM_VARIABLES.map(|name| Some((name.to_owned(), inherited(name)?)));
        env.extend(variables.into_iter().flatten());
    }
    Ok(())
}

pub(super) fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// A variable that would be ignored. No message repeats a value, which might have a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvironmentError {
    #[error(
        "AWS credentials don't belong in this file: put them in a file that only the link can \
         read, and set {0}"
    )]
    Secret(&'static str),
    #[error("{0} is not supported: remove it; docs/device-reference.md lists the variables")]
    Unsupported(String),
    #[error("{0} must be {1}")]
    Value(String, &'static str),
    #[error("{0} has no effect without {1}")]
    Incomplete(&'static str, String),
    #[error("{0} and {1} contradict each other: remove one of them")]
    Conflict(&'static str, &'static str),
}

fn check_variable(name: &str, value: &str, region: &str) -> Result<(), EnvironmentError> {
    let is_one_of = |words: [&str; 2]| words.iter().any(|word| value.eq_ignore_ascii_case(word));
    let (is_valid, expected) = match name {
        "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" | "AWS_SESSION_TOKEN" => {
            return Err(EnvironmentError::Secret(CREDENTIALS_FILE));
        }
        CONTAINER_TOKEN => return Err(EnvironmentError::Secret(CONTAINER_TOKEN_FILE)),
        FIPS | DUAL_STACK | METADATA_DISABLED => (is_one_of(["true", "false"]), "true or false"),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE" => (is_one_of(["IPv4", "IPv6"]), "IPv4 or IPv6"),
        "AWS_REGION" | "AWS_DEFAULT_REGION" => (value == region, "the region of `uri`"),
        _ if PROXY.contains(&name) => (proxies(value, "").is_some(), "http://HOST:PORT"),
        CREDENTIALS_FILE | CONFIG_FILE | PROFILE | METADATA_URL | URL | KMS_URL | STS_URL
        | CA_BUNDLE => (!value.trim().is_empty(), "set to a value, or removed"),
        _ if PLATFORM_VARIABLES.contains(&name) => return Ok(()),
        // These concern only AWS's command line, or ask for what the link does anyway.
        "AWS_PAGER"
        | "AWS_DEFAULT_OUTPUT"
        | "AWS_SDK_LOAD_CONFIG"
        | "AWS_EC2_METADATA_V1_DISABLED" => return Ok(()),
        "AWS_STS_REGIONAL_ENDPOINTS" => (value == "regional", "regional"),
        // Unlike `HTTP_PROXY`, these would apply to KMS.
        "ALL_PROXY" | "all_proxy" => {
            (false, "removed: only HTTPS requests use a proxy, the one in HTTPS_PROXY")
        }
        _ if name.starts_with("AWS_") => return Err(EnvironmentError::Unsupported(name.into())),
        _ => return Ok(()),
    };
    if is_valid { Ok(()) } else { Err(EnvironmentError::Value(name.into(), expected)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(variables: &str) -> Result<BTreeMap<String, String>, String> {
        let pairs = variables.split(' ').filter_map(|variable| variable.split_once('='));
        let mut env = pairs.map(|(name, value)| (name.into(), value.into())).collect();
        let inherited = |name: &str| (name == CONTAINER_URIS[0]).then(|| "/task".to_owned());
        prepare_environment(&mut env, "eu-west-1", inherited).map_err(|error| error.to_string())?;
        Ok(env)
    }

    #[test]
    fn a_variable_that_would_be_ignored_is_refused() {
        for (variables, expected) in [
            ("AWS_MAX_ATTEMPTS=3", "AWS_MAX_ATTEMPTS is not supported"),
            ("AWS_SESSION_TOKEN=271828", "don't belong"),
            ("AWS_REGION=us-east-1", "the region of `uri`"),
            ("AWS_USE_FIPS_ENDPOINT=1", "true or false"),
            ("AWS_USE_FIPS_ENDPOINT=true AWS_ENDPOINT_URL=x", "contradict"),
            ("AWS_ROLE_ARN=x", "without AWS_WEB_IDENTITY_TOKEN_FILE"),
            ("AWS_PROFILE=x", "without AWS_SHARED_CREDENTIALS_FILE"),
            ("AWS_ROLE_ARN=x AWS_WEB_IDENTITY_TOKEN_FILE=x AWS_CONFIG_FILE=x", "contradict"),
            ("HTTPS_PROXY=socks5://a:271828@proxy.invalid", "must be http://"),
            ("HTTPS_PROXY=a.invalid https_proxy=b.invalid", "contradict"),
            ("ALL_PROXY=http://proxy.invalid", "the one in HTTPS_PROXY"),
        ] {
            let error = prepare(variables).unwrap_err();
            assert!(error.contains(expected) && !error.contains("271828"), "{variables}: {error}");
        }
        prepare("AWS_USE_FIPS_ENDPOINT=false AWS_ENDPOINT_URL=x AWS_REGION=eu-west-1 A=b").unwrap();
        prepare("HTTP_PROXY=http://proxy.invalid AWS_PAGER= AWS_PROFILE=default").unwrap();
        prepare("AWS_USE_FIPS_ENDPOINT=true AWS_ENDPOINT_URL_KMS=https://kms-fips.invalid")
            .unwrap();
    }

    #[test]
    fn the_role_of_a_container_is_inherited_unless_another_is_named() {
        let inherits = |variables| prepare(variables).unwrap().contains_key(CONTAINER_URIS[0]);
        assert!(inherits(""));
        assert!(!inherits("AWS_EC2_METADATA_SERVICE_ENDPOINT=x"));
        assert!(!inherits("AWS_ROLE_ARN=x AWS_WEB_IDENTITY_TOKEN_FILE=x"));
    }
}
