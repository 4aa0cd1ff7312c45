//! Handshakes that are lost when the vendor's library crashes, or the device restarts or hangs.

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};

use super::goals::{Goal, Row};
use super::{Contender, Context, DEFAULT_SESSIONS, LoadReport};
use crate::bench::cores::descendants;
use crate::bench::peers::Peer;
use crate::bench::scenario::HANDSHAKES;
use xtask::error::Error;

const LOST: &str = "handshakes lost, of 800";
const RATE: f64 = 100.0;
const SECONDS: u16 = 8;
const FAULT_DELAY: Duration = Duration::from_secs(2);

/// A signature takes long enough that a fault probably interrupts one.
const DELAY_RULE: &str = "C_Sign delay 5";

/// An outage that handshakes can wait out, and one that they can't.
const SHORT_OUTAGE: Duration = Duration::from_millis(500);
const LONG_OUTAGE: Duration = Duration::from_secs(10);

/// How long a server gets to recover after an outage.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn killed_process(context: &Context<'_>) -> Result<Vec<Row>, Error> {
    let (ours, nginx) = compare(context, 1, |server| {
        // The library is in the link's child, or in nginx's worker.
        let (_, parent) = server.peer.programs().last().ok_or(Error::MissingTool("nginx"))?;
        let kill = |pid| kill_process(pid, Signal::KILL).map_err(std::io::Error::from);
        Ok(descendants(parent)?.into_iter().try_for_each(kill)?)
    })?;
    Ok(vec![
        Row::new("the library's process is killed", LOST, ours, nginx).with_goal(Goal::AtMost(0.0)),
    ])
}

pub(super) fn restarted_device(context: &Context<'_>) -> Result<Vec<Row>, Error> {
    let (ours, nginx) = compare(context, 1, |server| {
        interrupt(server, SHORT_OUTAGE);
        Ok(())
    })?;
    let lost = Row::new("gone for 0.5 s", LOST, ours, nginx).with_goal(Goal::AtMost(0.0));

    let testbed = context.testbed()?;
    let settings = testbed.settings();
    let ours = recovery_seconds(context, &Contender::ours(1, DEFAULT_SESSIONS, &settings)?)?;
    let nginx = recovery_seconds(context, &Contender::nginx(&settings)?)?;
    let recovery =
        Row::new("gone for 10 s", "seconds until it signs again, if under 10", ours, nginx);
    Ok(vec![lost, recovery.with_goal(Goal::AtMost(2.0))])
}

pub(super) fn hanging_device(context: &Context<'_>) -> Result<Vec<Row>, Error> {
    let (ours, nginx) = compare(context, 2, |server| {
        // The busier token, because losing an idle one would show nothing.
        let devices = server.tokens.iter().map(|token| &token.device);
        if let Some(device) = devices.max_by_key(|device| device.calls("C_Sign")) {
            device.faults("C_Sign hang");
        }
        Ok(())
    })?;
    let row = Row::new("hangs; the other engine has its own", LOST, ours, nginx);
    Ok(vec![row.with_goal(Goal::AtMost(0.0))])
}

/// Returns how many handshakes our proxy and nginx lose to `fault`.
fn compare(
    context: &Context<'_>,
    our_token_count: usize,
    fault: impl Fn(&Contender) -> Result<(), Error>,
) -> Result<(f64, f64), Error> {
    let testbed = context.testbed()?;
    let settings = testbed.settings();
    let client = context.client(&settings)?;
    let lost = |mut server: Contender| {
        server.tokens.iter().for_each(|token| token.device.faults(DELAY_RULE));
        let load = client.start_at_rate(&HANDSHAKES[0], &mut server.peer, RATE, SECONDS)?;
        sleep(FAULT_DELAY);
        fault(&server)?;
        LoadReport::await_end(load).map(|report| report.failed)
    };
    let ours = lost(Contender::ours(our_token_count, DEFAULT_SESSIONS, &settings)?)?;
    Ok((ours, lost(Contender::nginx(&settings)?)?))
}

/// Stops the token for a while. Its sessions don't survive that.
fn interrupt(server: &Contender, outage: Duration) {
    server.tokens[0].device.stop();
    sleep(outage);
    server.tokens[0].device.start();
}

/// Returns the time from the end of a long outage, during which clients keep trying, to the first
/// successful handshake.
fn recovery_seconds(context: &Context<'_>, server: &Contender) -> Result<Option<f64>, Error> {
    let mut handshake = handshake_command(context, &server.peer);
    let mut retry_for = |limit: Duration| {
        let start = Instant::now();
        while start.elapsed() < limit {
            if handshake.status()?.success() {
                return Ok(Some(start.elapsed().as_secs_f64()));
            }
            sleep(Duration::from_millis(50));
        }
        Ok::<_, Error>(None)
    };
    let works_before = retry_for(RECOVERY_TIMEOUT)?.is_some();
    server.tokens[0].device.stop();
    if !works_before || retry_for(LONG_OUTAGE)?.is_some() {
        let name = server.peer.name();
        return Err(Error::LoadReport(format!("the handshakes of {name} don't follow its token")));
    }
    server.tokens[0].device.start();
    retry_for(RECOVERY_TIMEOUT)
}

fn handshake_command(context: &Context<'_>, peer: &Peer) -> Command {
    let mut command = Command::new(context.programs.join("hsm-loadtest"));
    command.args(["handshakes", "--count", "1", "--connect", &peer.address().to_string(), "--ca"]);
    command.arg(peer.ca()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
