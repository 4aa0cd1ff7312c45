//! Follows each documented deployment method, and checks that it ends up serving a site.
//!
//! Only `cargo xtask images --check` runs the long tests of the Helm chart, and those of the AWS
//! template, which need the packages.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod acme;
mod audit_shipping;
mod aws;
mod behind_the_proxy;
mod chart;
mod compose;
mod controller;
mod devices;
mod dns_providers;
mod docker;
mod engine_reload;
mod faults;
mod gateway;
mod gateway_adoption;
mod internal_certificates;
mod json;
mod key_cluster;
mod key_machine;
mod kubernetes;
mod migration;
mod operations_page;
mod recovery;
mod removal;
mod rendering;
mod route_scale;
mod routine_tasks;
mod service;
mod setup;
mod sites_script;
mod systemd;
mod web_servers;
mod workstation;
