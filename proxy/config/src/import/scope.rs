//! The directives that apply in a block. A block inherits a directive only if it has none of that
//! name, even where several can be listed.

use std::collections::HashMap;
use std::rc::Rc;

use super::budget::Budget;
use super::directives::{self, Context};
use super::notes::Note;
use super::syntax::Directive;

/// A block, and the blocks that enclose it. Reading directives is charged to the budget, and finds
/// none once that is exhausted.
#[derive(Clone)]
pub(super) struct Scope<'a>(Rc<Level<'a>>);

struct Level<'a> {
    parent: Option<Scope<'a>>,
    context: Context,
    block: &'a [Directive],
    /// The directives of each name, and the steps that reading them takes.
    by_name: HashMap<&'a str, (Vec<&'a Directive>, usize)>,
    /// The path of an exact or prefix location.
    path: Option<&'a str>,
    unsupported: Option<Note>,
    budget: Budget,
}

impl<'a> Scope<'a> {
    pub(super) fn http(block: &'a [Directive], budget: &Budget) -> Self {
        Self::new(None, block, Context::Http, None, budget)
    }

    /// Returns the scope of a `server`, `if` or `limit_except` block within this one.
    pub(super) fn enter(&self, directive: &'a Directive, context: Context) -> Self {
        Self::new(Some(self.clone()), directive.children(), context, self.path(), self.budget())
    }

    pub(super) fn enter_location(&self, location: &'a Directive, path: Option<&'a str>) -> Self {
        Self::new(Some(self.clone()), location.children(), Context::Location, path, self.budget())
    }

    fn new(
        parent: Option<Self>,
        block: &'a [Directive],
        context: Context,
        path: Option<&'a str>,
        budget: &Budget,
    ) -> Self {
        let fits = budget.step(10 * block.len()) && budget.hold(768 + 8 * block.len());
        let block = if fits { block } else { &[] };
        let mut by_name = HashMap::<_, (Vec<_>, usize)>::new();
        for directive in block.iter().take_while(|_| budget.check().is_ok()) {
            let (all, steps) = by_name.entry(&*directive.name).or_insert_with(|| {
                budget.hold(128);
                (Vec::new(), 0)
            });
            all.push(directive);
            *steps += directive.steps();
            if directive.name == "types" {
                *steps += directive.children().iter().map(Directive::steps).sum::<usize>();
            }
        }
        let unsupported = directives::unsupported(block, context);
        let budget = budget.clone();
        Self(Rc::new(Level { parent, context, block, by_name, path, unsupported, budget }))
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.0.budget
    }

    /// Fails if this block or an enclosing one has an unsupported directive.
    pub(super) fn check(&self) -> Result<(), Note> {
        self.levels().find_map(|scope| scope.0.unsupported.clone()).map_or(Ok(()), Err)
    }

    pub(super) fn context(&self) -> Context {
        self.0.context
    }

    pub(super) fn block(&self) -> &'a [Directive] {
        if self.budget().step(self.0.block.len()) { self.0.block } else { &[] }
    }

    /// Returns the path of the innermost location, unless it has a pattern or a name.
    pub(super) fn path(&self) -> Option<&'a str> {
        self.0.path
    }

    /// Returns the directives of this name in the block itself.
    pub(super) fn own(&self, name: &str) -> &[&'a Directive] {
        match self.0.by_name.get(name) {
            Some((all, steps)) if self.budget().step(*steps) => all,
            _ => &[],
        }
    }

    /// Returns the directives of this name in the innermost block that has one.
    pub(super) fn all(&self, name: &str) -> &[&'a Directive] {
        self.innermost(&[name]).map_or(&[], |scope| scope.own(name))
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Directive> {
        self.all(name).first().copied()
    }

    /// Returns the directive of this name if its value is `value`, in any case.
    pub(super) fn with_value(&self, name: &str, value: &str) -> Option<&'a Directive> {
        self.get(name).filter(|directive| directive.value().eq_ignore_ascii_case(value))
    }

    /// Whether a flag that is off by default is on.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some() && self.with_value(name, "off").is_none()
    }

    /// Returns the innermost block that has one of these directives.
    pub(super) fn innermost(&self, names: &[&str]) -> Option<&Self> {
        self.levels().find(|scope| names.iter().any(|name| scope.0.by_name.contains_key(*name)))
    }

    /// Returns this scope and the enclosing ones, the innermost first.
    pub(super) fn levels(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |scope| scope.0.parent.as_ref())
    }
}
