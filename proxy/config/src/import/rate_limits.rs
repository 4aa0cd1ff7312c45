//! `limit_req`.

use toml::{Table, Value};

use super::explore::{Check, Paths, Test};
use super::globals::{Globals, parameter};
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::syntax::Directive;
use super::variables::Variables;

const CLIENT_ADDRESS: &str = "$remote_addr";

/// Returns the entries of `rate-limits` for a block.
pub(super) fn translate(
    scope: &Scope<'_>,
    globals: &Globals<'_>,
    variables: &Variables<'_>,
    notes: &Notes,
) -> Result<Vec<Value>, Note> {
    let mut limits = Vec::new();
    for &directive in scope.all("limit_req").iter().filter(|_| !scope.is_on("limit_req_dry_run")) {
        let zone = parameter(directive, "zone=").and_then(|zone| globals.zones.get_key_value(zone));
        let (&zone, &definition) =
            zone.ok_or_else(|| Note::refused(directive, "its limit_req_zone was not found"))?;
        if !notes.budget.hold(1024 + 16 * definition.steps()) {
            break;
        }
        let rate = parameter(definition, "rate=").unwrap_or("1r/s");
        let (count, unit) = rate.split_once("r/").unwrap_or((rate, "s"));
        let burst = parameter(directive, "burst=").map_or(Ok(0), str::parse::<u32>);
        let burst = burst.map_err(|_| Note::invalid(directive))?;
        let (key, exempt) = key(definition, variables, notes);
        if key.is_empty() {
            continue;
        }
        if burst > 0 && !directive.arguments().contains(&"nodelay") {
            notes.changed(directive, "the requests of a burst are not delayed");
        }
        let mut limit = Table::new();
        limit.insert("rate".into(), format!("{count}/{unit}").into());
        limit.insert("burst".into(), burst.into());
        // All limits of a zone must have the same key, which may differ between sites and routes.
        let is_plain = key == CLIENT_ADDRESS || key == definition.value();
        let zone = if is_plain { zone.to_owned() } else { format!("{zone} {key}") };
        limit.insert("zone".into(), zone.into());
        if key != CLIENT_ADDRESS {
            limit.insert("key".into(), key.into());
        }
        if !exempt.is_empty() {
            limit.insert("exempt".into(), exempt.into());
        }
        limits.push(limit.into());
    }
    if let Some(status) = scope.get("limit_req_status").filter(|status| status.value() != "429") {
        notes.changed(status, "rate limits respond with 429");
    }
    Ok(limits)
}

/// Returns the key of a zone, and the networks for which it is empty.
fn key(zone: &Directive, variables: &Variables<'_>, notes: &Notes) -> (String, Vec<String>) {
    let mut variables = variables.clone();
    variables.set("binary_remote_addr", CLIENT_ADDRESS);
    let expand = |variables: Variables<'_>| variables.expand(zone.value()).ok();
    let outcomes = variables.explore(Paths::all(), |variables| Some(expand(variables)));
    if let Some([(tests, Some(exempt)), (_, Some(key))]) = outcomes.as_deref()
        && let [Test { check: Check::Clients(networks), is_negated: false }] = &tests[..]
        && exempt.is_empty()
    {
        return (key.clone(), networks.clone());
    }
    let key = expand(variables).unwrap_or_else(|| {
        notes.needed(zone, "its key is not available, so each client address has a limit");
        CLIENT_ADDRESS.to_owned()
    });
    let is_forwarded = ["$http_x_forwarded_for", "$http_x_real_ip"].contains(&zone.value());
    if key.is_empty() && is_forwarded {
        notes.needed(zone, "list the load balancers in `accept-forwarded-from`");
        return (CLIENT_ADDRESS.to_owned(), Vec::new());
    }
    (key, Vec::new())
}
