//! The line for each site with which the report starts.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::budget::Budget;
use super::notes::{Note, Origins, Severity, printable};
use super::syntax::{Directive, Position};

/// The most directives that a line names.
const MAX_NAMED: usize = 6;

/// A site or stream, or a block that is left out.
pub(super) struct Subject<'a> {
    pub(super) hosts: Vec<String>,
    /// The blocks that it translates. Never empty.
    pub(super) blocks: Vec<&'a Directive>,
    /// Whether the notes about the `http` block apply to it.
    pub(super) is_http: bool,
}

/// The result for a [`Subject`].
pub(super) struct Summary {
    pub(super) hosts: Vec<String>,
    pub(super) position: Position,
    pub(super) status: Status,
    /// The indexes of the notes that concern it, without those about unneeded directives.
    pub(super) notes: Vec<usize>,
    pub(super) line: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Works,
    Differs,
    NeedsWork,
}

impl Status {
    fn from_note(note: &Note) -> Self {
        match note.severity {
            Severity::Unneeded => Self::Works,
            Severity::Ignored | Severity::Changed => Self::Differs,
            Severity::Needed | Severity::Refused => Self::NeedsWork,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Works => "works",
            Self::Differs => "differs",
            Self::NeedsWork => "needs-work",
        }
    }
}

/// Returns the summaries. A note concerns the servers whose translation added it. Otherwise it
/// concerns those that contain its directive, or else all sites.
pub(super) fn summarize(
    subjects: Vec<Subject<'_>>,
    notes: &[(Note, Origins)],
    budget: &Budget,
) -> Vec<Summary> {
    let mut by_block = HashMap::<&Position, Vec<usize>>::new();
    let mut unplaced = HashMap::<&str, HashMap<&Position, Vec<usize>>>::new();
    let mut general = BTreeSet::new();
    for (index, (note, origins)) in notes.iter().enumerate() {
        for origin in origins {
            if let Some(server) = origin {
                by_block.entry(server).or_default().push(index);
            } else {
                let by_position = unplaced.entry(&note.directive).or_default();
                by_position.entry(&note.position).or_default().push(index);
                general.insert(index);
            }
        }
    }
    let mut seen = HashSet::new();
    let blocks = subjects.iter().flat_map(|subject| &subject.blocks);
    for &block in blocks.filter(|block| seen.insert(std::ptr::from_ref(**block))) {
        let mut pending = vec![block];
        while let Some(directive) = pending.pop().filter(|_| budget.step(1)) {
            pending.extend(directive.children());
            let found = unplaced.get(&*directive.name).and_then(|all| all.get(&directive.position));
            for index in found.into_iter().flatten().take_while(|_| budget.output(8)) {
                by_block.entry(&block.position).or_default().push(*index);
                general.remove(index);
            }
        }
    }
    let summary = |subject: Subject<'_>| {
        let own = subject.blocks.iter().filter_map(|block| by_block.get(&block.position));
        let general = general.iter().filter(|_| subject.is_http);
        let indexes = own.flatten().chain(general).take_while(|_| budget.output(96));
        let indexes: BTreeSet<_> = indexes.copied().collect();
        let own = || indexes.iter().map(|&index| &notes[index].0);
        let status = own().map(Status::from_note).max().unwrap_or(Status::Works);
        let line = line(&subject, status, own().filter(|note| Status::from_note(note) == status));
        budget.output(1024 + 8 * line.len() + 128 * subject.hosts.len());
        let position = subject.blocks[0].position.clone();
        Summary { hosts: subject.hosts, position, status, notes: Vec::from_iter(indexes), line }
    };
    subjects.into_iter().map(summary).collect()
}

fn line<'a>(
    subject: &Subject<'_>,
    status: Status,
    causes: impl Iterator<Item = &'a Note>,
) -> String {
    let block = subject.blocks[0];
    let name = match &subject.hosts[..] {
        [] => format!("{} at {}", block.name, block.position),
        [host] => host.clone(),
        [host, others @ ..] => format!("{host} (+{})", others.len()),
    };
    let mut seen = HashSet::new();
    let causes: Vec<_> = causes.filter(|note| seen.insert(&note.directive)).collect();
    let named = causes.iter().take(MAX_NAMED);
    let mut named: Vec<_> = named.map(|it| format!("{} ({})", it.directive, it.position)).collect();
    if causes.len() > MAX_NAMED {
        named.push(format!("and {} more", causes.len() - MAX_NAMED));
    }
    let named = named.join(", ");
    printable(&match status {
        Status::Works => format!("{name}: works"),
        Status::Differs => format!("{name}: works, with differences in {named}"),
        Status::NeedsWork => format!("{name}: needs work on {named}"),
    })
}
