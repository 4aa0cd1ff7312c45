//! Compares the proxy with a model of docs/routes-reference.md, on generated sites and requests.
//!
//! * `HSM_TEST_SEED` selects other sites, and `HSM_TEST_SITES` their number.
//! * With `HSM_TEST_LOGS`, a running proxy's answers are written to `answers` in that directory, so
//!   that two programs can be compared.

mod answer;
mod combination;
mod edits;
mod generator;
mod network;
mod properties;
mod rules;
mod site;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use hsm_hosts::{Program, address, binary, wait};
use hsm_proxy::{Config, Explainer};
use rustix::process::Signal;

use self::answer::{Answer, needs_login};
use self::generator::Generator;
use self::network::Network;
use self::properties::{Report, Verdict, require};
use self::rules::Model;
use self::site::{Environment, Request, Site, Table};
use crate::support::http::{VERSIONS, Version};
use crate::support::{Signing, TEST_TIMEOUT, TestProxy};

/// More settings of `[proxy]`. The drain is short because clients don't close their connections.
const RUNNING: &str = "timeouts.drain = '100ms'\n[proxy]\nhttp3 = true\nworkers = 1\n\
    admin-listen = '127.0.0.1:0'\naccept-forwarded-from = ['127.0.0.0/8']";

#[test]
fn every_route_key_is_generated() {
    let schema: serde_json::Value = serde_json::from_str(&Config::json_schema()).unwrap();
    let keys = schema["$defs"]["RouteRule"]["properties"].as_object().unwrap().keys();
    let mut generator = Generator(1);
    let routes = (0..1000).flat_map(|_| generator.site().routes);
    let generated: BTreeSet<_> = routes.flat_map(|route| route.0).map(|(key, _)| key).collect();
    let missing: Vec<_> = keys.filter(|key| !generated.contains(key.as_str())).collect();
    // The next test adds `internal` to generated sites.
    assert_eq!(missing, ["internal", "site"], "add the new keys to model/generator.rs");
}

#[test]
fn no_generated_route_sends_a_file_of_an_internal_one() {
    let environment = Environment::new(address::free());
    let mut withheld = 0;
    for mut generator in generators(80) {
        let site = generator.site_with_nginx_order();
        // Such a route's own directory is inside the internal one.
        let is_inside = |route: &Table| {
            route.has(&["to"]) && route.get("path").is_some_and(|path| path.starts_with("/admin/"))
        };
        if site.routes.iter().any(is_inside) {
            continue;
        }
        let mut internal = Table::default();
        internal.set(
            "path = '/protected' | to = 'files:DIR/www/admin' | strip-prefix = true | internal = true",
        );
        let mut edited = site.clone();
        edited.routes.push(internal);
        let explainers =
            [&site, &edited].map(|it| Explainer::parse(&environment.configuration(it)).unwrap());
        for _ in 0..12 {
            let request = generator.request(&edited);
            let [before, after] = explainers.each_ref().map(|explainer| {
                let answer = predicted(&explain(explainer, &request), &request, &environment);
                matches!(answer, Answer::File(file) if file.starts_with("/www/admin/"))
            });
            assert!(!after, "{}{request:?}", edited.text());
            withheld += usize::from(before);
        }
    }
    assert!(withheld > 10, "the sample is too weak: {withheld}");
}

#[test]
fn explanations_follow_the_rules() {
    let environment = Environment::new(address::free());
    let mut report = Report::default();
    for mut generator in generators(200) {
        let site = generator.site();
        let requests = [(); 4].map(|()| generator.request(&site));
        let stricter = generator.restricted(&site);
        let mut results: Vec<Vec<_>> = Vec::new();
        for site in [&site].into_iter().chain(&stricter) {
            let Some(explainer) = parse(site, &environment, &mut report) else { continue };
            results.push(Vec::new());
            for request in &requests {
                let model = Model::new(site, request);
                let (answer, verdict) = judge(&model, &explain(&explainer, request), &environment);
                report.count(&model, &answer);
                report.record(verdict, || minimized(site, request, verdict, &environment));
                results.last_mut().unwrap().push((model, answer));
            }
        }
        let [before, after] = &results[..] else { continue };
        for (before, after) in before.iter().zip(after) {
            let verdict = properties::restriction((&before.0, &before.1), (&after.0, &after.1));
            report
                .record(verdict, || describe(&before.0, &before.1) + &describe(&after.0, &after.1));
        }
    }
    report.finish();
}

#[test]
fn no_edit_opens_a_path_in_explanations() {
    let environment = Environment::new(address::free());
    edits::compare(generators(200), |site, requests| {
        let explainer = Explainer::parse(&environment.configuration(site)).unwrap();
        let predict = |request| predicted(&explain(&explainer, request), request, &environment);
        requests.iter().map(predict).collect()
    });
}

#[test]
fn no_edit_opens_a_path_in_responses() {
    with_proxy(|network, _, load| compare_edits(25, network, load));
}

#[test]
fn responses_follow_the_rules() {
    with_proxy(|network, environment, load| compare_responses(15, network, environment, load));
}

/// `HSM_E2E_BIN_DIR` selects the programs of another release.
#[test]
#[ignore = "manual: takes minutes"]
fn the_program_follows_the_rules() {
    with_program(|network, environment, load| compare_responses(500, network, environment, load));
}

/// See [`the_program_follows_the_rules`].
#[test]
#[ignore = "manual: takes minutes"]
fn no_edit_opens_a_path_in_the_program() {
    with_program(|network, _, load| compare_edits(500, network, load));
}

/// Makes a running proxy serve a site. Each call has another number. Returns false if the program of
/// another release rejects the site.
type Load<'a> = &'a mut dyn FnMut(&Site, usize) -> bool;

/// Runs a test with a proxy in this process.
fn with_proxy(test: impl FnOnce(&mut Network, &Environment, Load<'_>)) {
    let mut network = Network::new();
    let environment = Environment::new(network.upstreams);
    let config = |site: &Site| {
        Config::parse(&environment.configuration(site).replace("[proxy]", RUNNING)).unwrap()
    };
    let proxy = TestProxy::start(config(&Generator(0).site()), Signing::Immediate);
    network.proxy.clone_from(&proxy.addresses);
    test(&mut network, &environment, &mut |site, _| {
        let mut config = config(site);
        config.sites[0].cert = proxy.config().sites.remove(0).cert;
        proxy.reload(&config).unwrap();
        true
    });
}

/// Runs a test with the program `hsm-proxy`.
fn with_program(test: impl FnOnce(&mut Network, &Environment, Load<'_>)) {
    let mut network = Network::new();
    let mut environment = Environment::new(network.upstreams);
    let [demo, tls, plain] = address::free();
    let [state, file] = ["state", "proxy.toml"].map(|name| environment.path().join(name));
    let command = |line: &str| {
        let mut command = Command::new(binary("hsm-proxy"));
        command.args(line.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
        command
    };
    let _engine = Program::start(
        command(&format!("dev --replicas 1 --listen {demo} --state-dir")).arg(&state),
    );
    address::await_port("the demo", demo);
    let state = state.display();
    environment.certificate = format!("{state}/localhost.pem");
    environment.listeners = [tls, plain];
    network.proxy = vec![tls, plain];
    let mut proxy = None;
    test(&mut network, &environment, &mut |site, number| {
        let text = format!(
            "{}[hsm]\nengines = ['{state}/run']\npassword-file = '{state}/secrets/web-password'\n\
             [[site]]\nhost = 'number'\nplain = 'serve'\nto = 'respond:200'\nbody = '<{number}>'",
            environment.configuration(site).replace("[proxy]", RUNNING)
        );
        fs::write(file.with_extension("new"), text).unwrap();
        let checked =
            command("check --syntax-only --config").arg(file.with_extension("new")).status();
        if !checked.unwrap().success() {
            return false;
        }
        fs::rename(file.with_extension("new"), &file).unwrap();
        match &proxy {
            None => proxy = Some(Program::start(command("run --config").arg(&file))),
            Some(proxy) => proxy.signal(Signal::HUP),
        }
        wait::until("the proxy has loaded the site", TEST_TIMEOUT, || {
            network::page(plain, "number").ok().filter(|it| it.contains(&format!("<{number}>")))
        });
        true
    });
}

fn compare_edits(sites: u64, network: &mut Network, load: Load<'_>) {
    let mut number = 0;
    edits::compare(generators(sites), |site, requests| {
        number += 1;
        if !load(site, number) {
            return Vec::new();
        }
        let send = |(index, request): (usize, &Request)| {
            let version =
                if request.scheme == "http" { Version::Http1 } else { VERSIONS[index % 3] };
            network.send(request, version, &format!("{number} {index}")).0
        };
        requests.iter().enumerate().map(send).collect()
    });
}

/// Sends requests in all versions of HTTP to the sites that `load` gives to a running proxy.
fn compare_responses(sites: u64, network: &mut Network, environment: &Environment, load: Load<'_>) {
    let mut report = Report::default();
    let mut log = String::new();
    for (number, mut generator) in generators(sites).enumerate() {
        let site = generator.site();
        let Some(explainer) = parse(&site, environment, &mut report) else { continue };
        assert!(load(&site, number), "the program rejects:\n{}", site.text());
        for index in 0..10 {
            let request = generator.request(&site);
            let model = Model::new(&site, &request);
            let mut send = |it| network.send(&request, it, &format!("{number} {index} {it:?}"));
            let versions = if request.scheme == "http" { &VERSIONS[..1] } else { &VERSIONS };
            let responses: Vec<_> = versions.iter().map(|version| send(*version)).collect();
            let repeated = send(Version::Http1);
            let answer = &responses[0].0;
            let is_counted = repeated.0 == Answer::Status(429);
            let text = explain(&explainer, &request);
            let is_predicted = match answer {
                Answer::Login => needs_login(&text, &request),
                _ => *answer == judge(&model, &text, environment).0,
            };
            let mut all = responses.iter().chain([&repeated]);
            let verdicts = [
                responses.iter().try_for_each(|it| properties::answer(&model, &it.0)),
                require(responses.iter().all(|it| it.0 == *answer), "the versions of HTTP differ"),
                all.try_for_each(|it| properties::headers(&model, &it.0, &it.1)),
                properties::limit(&model, "rate-limits", answer, is_counted),
                require(is_predicted, "explain does not predict the answer"),
            ];
            report.count(&model, answer);
            for verdict in verdicts {
                report
                    .record(verdict, || format!("{}{text}{responses:?}", describe(&model, answer)));
            }
            write!(log, "{:?}\t{request:?}\t{text:?}\t{verdicts:?}", site.text()).unwrap();
            for (answer, headers) in responses.iter().chain([&repeated]) {
                let caching =
                    headers.iter().filter(|(name, _)| name.as_str().ends_with("-control"));
                write!(log, "\t{answer:?} {:?}", caching.collect::<Vec<_>>()).unwrap();
            }
            log.push('\n');
        }
    }
    if let Some(directory) = env::var_os("HSM_TEST_LOGS") {
        fs::write(Path::new(&directory).join("answers"), log).unwrap();
    }
    report.finish();
}

/// Returns a generator for each site, so that a site doesn't depend on the earlier ones.
fn generators(sites: u64) -> impl Iterator<Item = Generator> {
    let number = |name, default| env::var(name).map_or(default, |value| value.parse().unwrap());
    let seed: u64 = number("HSM_TEST_SEED", 1);
    (0..number("HSM_TEST_SITES", sites)).map(move |index| Generator((seed << 32) + index))
}

fn parse(site: &Site, environment: &Environment, report: &mut Report) -> Option<Explainer> {
    let explainer = Explainer::parse(&environment.configuration(site));
    match &explainer {
        Ok(_) => report.configurations += 1,
        Err(error) => {
            report.record(Err("a site is rejected"), || format!("{}{error}", site.text()));
        }
    }
    explainer.ok()
}

fn explain(explainer: &Explainer, request: &Request) -> String {
    explainer.explain(request.to_http().map(drop), request.client.parse().unwrap())
}

/// Returns the answer that an explanation predicts.
fn predicted(text: &str, request: &Request, environment: &Environment) -> Answer {
    let answer = Answer::from_explanation(text, environment);
    let is_login = needs_login(text, request) && !answer.is_denial() && answer != Answer::ToTls;
    if is_login { Answer::Login } else { answer }
}

/// Returns the answer that an explanation predicts, and whether it follows the rules.
fn judge(model: &Model<'_>, text: &str, environment: &Environment) -> (Answer, Verdict) {
    let answer = predicted(text, model.request, environment);
    let verdict = properties::answer(model, &answer).and_then(|()| {
        let mut keys = ["rate-limits", "max-requests"].into_iter();
        keys.try_for_each(|key| properties::limit(model, key, &answer, text.contains(key)))
    });
    (answer, verdict)
}

/// Describes a violation, without the routes and keys that it doesn't need.
fn minimized(site: &Site, request: &Request, found: Verdict, environment: &Environment) -> String {
    let run = |site: &Site| {
        let text = explain(&Explainer::parse(&environment.configuration(site)).ok()?, request);
        let model = Model::new(site, request);
        let (answer, verdict) = judge(&model, &text, environment);
        (verdict == found).then(|| describe(&model, &answer) + &text)
    };
    match site.smaller().find(|smaller| run(smaller).is_some()) {
        Some(smaller) => minimized(&smaller, request, found, environment),
        None => run(site).unwrap(),
    }
}

fn describe(model: &Model<'_>, answer: &Answer) -> String {
    let Model { request, answer: expected, .. } = model;
    let site = model.site.text();
    format!("{site}{request:?}\nexpected {expected:?} or {:?}, got {answer:?}\n", model.refusals())
}
