//! The state of the engines, as all workers together see it. Each worker has its own connections to
//! them.

mod metrics;

use std::sync::Arc;
use std::time::Duration;

use keycore_wire::StoreStatus;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::signing::keys::{KeySource, SignerStatus, SigningCounts};

/// How long a worker may take to answer. A worker that takes longer does not serve its clients,
/// either.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks all workers about the engines.
pub(crate) struct Views {
    workers: Vec<mpsc::UnboundedSender<Question>>,
}

/// A question to a worker, which contains the channel for the answer.
type Question = oneshot::Sender<(Vec<SignerStatus>, SigningCounts, Vec<(String, StoreStatus)>)>;

/// The questions that a worker must answer.
pub(crate) struct Questions(mpsc::UnboundedReceiver<Question>);

/// The combined answers of all workers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct View {
    /// Whether every worker can get signatures for new handshakes.
    pub(crate) ready: bool,
    /// How many workers did not answer in time.
    pub(crate) silent: usize,
    /// The engines. An engine counts as up if it is up for all workers; numbers are sums.
    pub(crate) signers: Vec<SignerStatus>,
    /// The sums of all workers' counters.
    pub(crate) counts: SigningCounts,
    /// Each engine's report on its store, by the engine's name.
    pub(crate) stores: Vec<(String, StoreStatus)>,
}

/// A problem of an engine that does not stop handshakes yet.
#[derive(serde::Serialize)]
pub(crate) struct EngineProblem<'a> {
    pub(crate) engine: &'a str,
    /// `store` if the shared store fails now, `engine-warning` if something will fail later.
    pub(crate) problem: &'static str,
    pub(crate) text: String,
}

impl Views {
    /// Creates the channels for this number of workers. Each worker must answer its questions.
    pub(crate) fn new(workers: usize) -> (Self, Vec<Questions>) {
        let (workers, questions) = (0..workers)
            .map(|_| mpsc::unbounded_channel())
            .map(|(sender, receiver)| (sender, Questions(receiver)))
            .unzip();
        (Self { workers }, questions)
    }

    /// The number of workers.
    pub(crate) fn workers(&self) -> usize {
        self.workers.len()
    }

    /// Asks all workers that are still running.
    pub(crate) async fn all(&self) -> View {
        let asked: Vec<_> = self
            .workers
            .iter()
            .filter_map(|worker| {
                let (answer, view) = oneshot::channel();
                worker.send(answer).ok().map(|()| view)
            })
            .collect();
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut all = View { ready: true, ..View::default() };
        for view in asked {
            match timeout_at(deadline, view).await {
                Ok(Ok((signers, counts, stores))) => {
                    all.stores = stores;
                    all.add(signers);
                    all.counts += counts;
                }
                Ok(Err(_ended)) => {}
                Err(_elapsed) => {
                    all.silent += 1;
                    all.ready = false;
                }
            }
        }
        all
    }
}

impl Questions {
    /// Answers the questions to the calling worker until the process ends.
    pub(crate) async fn answer(mut self, keys: Arc<dyn KeySource>) {
        while let Some(question) = self.0.recv().await {
            // An error means that the answer is no longer needed.
            let _ = question.send((keys.signers(), keys.counts(), keys.stores()));
        }
    }
}

impl View {
    pub(crate) fn engine_problems(&self) -> Vec<EngineProblem<'_>> {
        let mut problems = Vec::new();
        for (engine, status) in &self.stores {
            problems.extend(status.problem.as_ref().map(|why| {
                let text = match status.signs_for_secs {
                    Some(0) => format!("signing has stopped: {why}"),
                    Some(secs) if !status.is_in_contact => {
                        format!("signing stops in {secs} s: {why}")
                    }
                    _ => why.clone(),
                };
                EngineProblem { engine, problem: "store", text }
            }));
            let warning = |text| EngineProblem { engine, problem: "engine-warning", text };
            problems.extend(status.warning.clone().map(warning));
        }
        problems
    }

    fn add(&mut self, signers: Vec<SignerStatus>) {
        self.ready &= is_ready(&signers);
        for signer in signers {
            match self.signers.iter_mut().find(|known| known.name == signer.name) {
                None => self.signers.push(signer),
                Some(known) => {
                    known.answers += signer.answers;
                    known.losses += signer.losses;
                    known.outages = known.outages.max(signer.outages);
                    known.silences += signer.silences;
                    known.timed_answers += signer.timed_answers;
                    known.answer_time += signer.answer_time;
                    if known.up && !signer.up {
                        (known.up, known.state) = (false, signer.state);
                    }
                }
            }
        }
    }
}

/// Whether a new handshake can be signed. One engine is enough.
pub(crate) fn is_ready(signers: &[SignerStatus]) -> bool {
    signers.is_empty() || signers.iter().any(|signer| signer.up)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(name: &str, up: bool) -> SignerStatus {
        SignerStatus {
            name: name.to_owned(),
            up,
            state: format!("{up}"),
            answers: 3,
            losses: 1,
            outages: 1,
            silences: 1,
            timed_answers: 2,
            answer_time: Duration::from_millis(1),
        }
    }

    #[test]
    fn one_engine_is_enough_and_none_is_not() {
        assert!(is_ready(&[]), "keys that nobody could take away");
        assert!(is_ready(&[engine("0", false), engine("1", true)]));
        assert!(!is_ready(&[engine("0", false), engine("1", false)]));
    }

    #[test]
    fn each_worker_needs_an_engine_and_counts_are_added() {
        let mut view = View { ready: true, ..View::default() };
        view.add(vec![engine("0", true), engine("1", true)]);
        view.add(vec![engine("0", true), engine("1", false)]);
        assert!(view.ready);
        assert_eq!(
            (view.signers[0].up, view.signers[0].answers, view.signers[0].losses),
            (true, 6, 2)
        );
        let SignerStatus { silences, timed_answers, answer_time, outages, .. } = view.signers[0];
        assert_eq!((silences, timed_answers, answer_time), (2, 4, Duration::from_millis(2)));
        assert_eq!(outages, 1, "both workers lost the same engine");
        assert_eq!((view.signers[1].up, view.signers[1].state.as_str()), (false, "false"));
        view.add(vec![engine("0", false), engine("1", false)]);
        assert!(!view.ready, "the third worker can't have anything signed");
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_hangs_is_noticed_and_one_that_has_ended_is_not_awaited() {
        let (views, mut questions) = Views::new(3);
        let mut answering = questions.remove(0);
        let ended = questions.remove(0);
        drop(ended);
        let _hanging = questions;
        let answer = async {
            answering
                .0
                .recv()
                .await
                .unwrap()
                .send((
                    vec![engine("0", true)],
                    SigningCounts { hedges: 2, ..SigningCounts::default() },
                    Vec::new(),
                ))
                .unwrap();
        };
        let (view, ()) = tokio::join!(views.all(), answer);
        let counts = SigningCounts { hedges: 2, ..SigningCounts::default() };
        assert_eq!(
            view,
            View {
                ready: false,
                silent: 1,
                signers: vec![engine("0", true)],
                counts,
                ..View::default()
            }
        );
    }
}
