//! The Gateway API on a real node. `gateway/steps.sh` has the steps, so they can be edited without
//! a build.
//!
//! `HSM_E2E_GATEWAY_CRDS` names a directory with the official CRDs. Without it, the tests install
//! CRDs that have no schema, and so neither defaults nor validation.

pub(crate) mod fixture;

use hsm_e2e::tool;

use crate::workstation::Workstation;
use fixture::step;

/// Adds the controller to a release that serves deploy/site.yaml, uses it, and uninstalls both.
pub(crate) fn serve_two_tenants(operator: &Workstation) {
    let python = tool::python(&["grpc"]);
    let python = python.display();
    operator.serve("backends", &format!("exec {python} \"$TESTS/gateway/backends.py\" serve"));
    for name in [
        "enable_the_controller",
        "create_the_gateway",
        "check_routing",
        "check_https",
        &format!("check_grpc {python}"),
        "check_status",
        "check_isolation",
        "check_changes",
        "check_rights",
        "uninstall",
    ] {
        step(operator, name);
    }
}
