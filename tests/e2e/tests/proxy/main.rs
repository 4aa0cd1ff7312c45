//! `hsm-proxy` with real engines, as clients and operators see it.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod acme;
mod browser;
mod certificate_directory;
mod certificate_health;
mod concurrent;
mod declined_upgrade;
mod differential;
mod failover;
mod foreign_clients;
mod from_nginx;
mod guards;
mod http2_upstreams;
mod http3;
mod listed_routes;
mod main_job;
mod ml_dsa;
mod monitoring;
mod names;
mod ocsp;
mod operator_drill;
mod passthrough;
mod plain;
mod proxy_pool;
mod proxy_protocol;
mod python_clients;
mod recipes;
mod reload;
mod rolling_restart;
mod secrets_search;
mod settings;
mod side_by_side;
mod status_page;
mod stolen_proxy;
mod stream_differential;
mod streaming;
mod tcp_services;
mod testbed;
mod tickets;
mod trust;
mod upgrade;
mod upgrade_in_container;
mod upstream_failures;
mod upstream_identity;
mod uri_names;
