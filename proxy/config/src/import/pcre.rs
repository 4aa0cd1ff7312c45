//! Translates PCRE patterns to the syntax of the regex crate.
//!
//! Where there is no equivalent, the result matches more than the original, never less. It can then
//! still select the requests to refuse.

use std::collections::BTreeSet;
use std::rc::Rc;

use regex::bytes::{Captures, RegexBuilder};

use super::budget::Budget;
use crate::config::Pattern;

/// The longest text that can be negated. Each byte needs a group, whose nesting is limited.
const MAX_NEGATED_LEN: usize = 64;

/// A translated pattern.
#[derive(Clone)]
pub(super) struct Regex {
    tokens: Rc<[Token]>,
    compiled: Rc<Pattern>,
    /// The names of groups, with their numbers.
    names: Rc<[(String, usize)]>,
    /// The paths that don't match although the pattern does. It replaces a negative look-ahead.
    pub(super) except: Option<Rc<Self>>,
    budget: Budget,
    /// Whether the translation matches only what the original pattern matches.
    pub(super) is_lossless: bool,
}

#[derive(Clone, PartialEq)]
enum Token {
    Literal(u8),
    /// A set of bytes, like `.`, `\d` or `[a-z]`.
    Class(String),
    /// PCRE's `$`, which also matches before a final line break.
    End,
    /// Anything that consumes no byte itself: groups, quantifiers and other assertions.
    Syntax(String),
}

/// A pattern, split after the literal text at its start.
pub(super) struct Split {
    pub(super) is_anchored: bool,
    pub(super) literal: String,
    pub(super) rest: String,
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str() && self.except == other.except
    }
}

impl Regex {
    pub(super) fn new(pcre: &str, ignore_case: bool, budget: &Budget) -> Self {
        let mut lexer = Lexer {
            rest: pcre.as_bytes(),
            tokens: Vec::new(),
            names: Vec::new(),
            is_lossless: true,
        };
        if ignore_case {
            lexer.syntax("(?i)");
        }
        budget.step(pcre.len());
        let translated =
            lexer.run().and_then(|()| Self::compile(lexer.tokens, lexer.is_lossless, budget));
        match translated {
            Some(regex) => Self { names: lexer.names.into(), ..regex },
            None => Self { is_lossless: false, ..Self::starting_with("/", budget) },
        }
    }

    /// Like [`Self::new`], but a negative look-ahead after literal text, as in `^/(?!api/).*\.js`,
    /// becomes [`Self::except`].
    pub(super) fn for_location(pcre: &str, ignore_case: bool, budget: &Budget) -> Self {
        let regex = Self::new(pcre, ignore_case, budget);
        let split = || {
            let (start, rest) = pcre.split_once("(?!").filter(|_| !regex.is_lossless)?;
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_".contains(c);
            start.strip_prefix('^').filter(|text| text.chars().all(is_plain))?;
            let new = |pcre: String| Self::new(&pcre, ignore_case, budget);
            // The look-ahead ends at the first parenthesis that leaves a valid pattern.
            let mut ends = rest.match_indices(')').map(|(end, _)| end).take(16);
            let (except, rest) = ends.find_map(|end| {
                let except = new(format!("{start}(?:{})", &rest[..end]));
                except.is_lossless.then(|| (except, &rest[end + 1..]))
            })?;
            let own = new(format!("{start}{}{rest}", "()".repeat(except.groups())));
            let is_exact = own.is_lossless
                && !has_alternatives(&own.tokens)
                && !rest.starts_with(['*', '+', '?', '{']);
            is_exact.then(|| Self { except: Some(Rc::new(except)), ..own })
        };
        split().unwrap_or(regex)
    }

    /// Creates a pattern for the texts that start with `prefix`.
    pub(super) fn starting_with(prefix: &str, budget: &Budget) -> Self {
        Self::literal(prefix, None, budget)
    }

    /// Creates a pattern that matches only `text`.
    pub(super) fn equal_to(text: &str, budget: &Budget) -> Self {
        Self::literal(text, Some(Token::Syntax("$".to_owned())), budget)
    }

    /// Like [`Self::starting_with`], and captures the rest of the text.
    pub(super) fn capturing_after(prefix: &str, budget: &Budget) -> Self {
        Self::literal(prefix, Some(Token::Syntax("(.*)".to_owned())), budget)
    }

    fn literal(text: &str, end: Option<Token>, budget: &Budget) -> Self {
        let start = std::iter::once(Token::Syntax("^".to_owned()));
        let tokens = start.chain(text.bytes().map(Token::Literal)).chain(end).collect();
        Self::compile(tokens, true, budget)
            .unwrap_or_else(|| Self { is_lossless: false, ..Self::starting_with("", budget) })
    }

    fn compile(tokens: Vec<Token>, is_lossless: bool, budget: &Budget) -> Option<Self> {
        // In the proxy's patterns, a dot matches a line break unless this flag is cleared.
        let has_dot = tokens.contains(&Token::Class(".".to_owned()));
        let flags = if has_dot { "(?-s)" } else { "" };
        let pattern = format!("{flags}{}", render(&tokens, r"\n?$"));
        let size = compiled_size(&pattern);
        budget.hold(size + 64 * tokens.len());
        budget.step(size / 16);
        let compiled = Rc::new(pattern.parse().ok()?);
        Some(Self {
            tokens: tokens.into(),
            compiled,
            names: Rc::new([]),
            except: None,
            budget: budget.clone(),
            is_lossless,
        })
    }

    /// Returns the pattern for paths, which may contain line breaks.
    pub(super) fn as_str(&self) -> &str {
        self.compiled.as_str()
    }

    /// If this is the common `/\.(?!well-known)`, returns an `except-pattern` that gives `/\.` the
    /// same meaning. Unlike the expanded look-ahead, those two can be edited.
    pub(super) fn allowed_dotfiles(&self) -> Option<String> {
        let own = Some(self.as_str()).filter(|own| own.contains("[^w]"))?;
        let flags = if own.starts_with("(?i)") { "(?i)" } else { "" };
        let forms = [
            (r"/\.(?!well-known)", r"^(/|/[^./][^/]*|/\.well-known[^/]*)*$"),
            (r"/\.(?!well-known/)", r"^(/(\.well-known/)*([^./][^/]*)?)*$"),
        ];
        let is_same = |pcre| Self::new(pcre, !flags.is_empty(), &self.budget).as_str() == own;
        let (_, except) = forms.into_iter().find(|(pcre, _)| is_same(*pcre))?;
        Some(format!("{flags}{except}"))
    }

    /// Returns the pattern for header values, which contain no line breaks.
    pub(super) fn for_header(&self) -> String {
        render(&self.tokens, "$")
    }

    /// Returns the pattern with `end` in place of each `$`.
    pub(super) fn with_end(&self, end: &str) -> String {
        let is_end = |token: &Token| is(token, "$");
        let tokens = self.tokens.iter().map(|it| if is_end(it) { Token::End } else { it.clone() });
        render(&tokens.collect::<Vec<_>>(), end)
    }

    pub(super) fn is_match(&self, text: &str) -> bool {
        self.budget.step(1 + text.len() / 16)
            && self.compiled.is_match(text.as_bytes())
            && !self.except.as_ref().is_some_and(|except| except.is_match(text))
    }

    /// Returns the number of capturing groups.
    pub(super) fn groups(&self) -> usize {
        groups(&self.tokens)
    }

    pub(super) fn names(&self) -> &[(String, usize)] {
        &self.names
    }

    /// Returns the match in `text` and its groups, or nothing if there is none.
    pub(super) fn captures(&self, text: &str) -> Vec<String> {
        if self.groups() == 0 || !self.budget.step(compiled_size(self.as_str()) / 16) {
            return Vec::new();
        }
        let regex = RegexBuilder::new(self.as_str()).unicode(false).build().ok();
        let found = regex.and_then(|regex| regex.captures(text.as_bytes()));
        let groups = found.iter().flat_map(Captures::iter);
        let groups = groups.map(|group| group.map(|it| it.as_bytes()).unwrap_or_default());
        groups.map(|group| String::from_utf8_lossy(group).into_owned()).collect()
    }

    /// Whether all paths with this prefix match, apart from those with a line break. There may be
    /// false negatives.
    pub(super) fn matches_all_with(&self, prefix: &str) -> bool {
        self.budget.step(self.tokens.len() / 4);
        let has_open_end = |quantifier: &str| {
            [format!(".{quantifier}$"), format!("(.{quantifier})$"), format!("(/.{quantifier})$")]
                .iter()
                .any(|tail| strip_tail(&self.tokens, tail).is_some_and(|it| !depends_on_end(it)))
        };
        self.except.is_none()
            && self.is_match(prefix)
            && (!depends_on_end(&self.tokens) || has_open_end("*") || has_open_end("+"))
    }

    /// Whether all paths that match also match `other`, apart from those with a line break. There
    /// may be false negatives.
    pub(super) fn implies(&self, other: &Self) -> bool {
        if self == other || other.matches_all_with(&self.common_prefix()) {
            return true;
        }
        let mut stem = stem(&other.tokens);
        if stem.first().is_some_and(|flag| is(flag, "(?i)") && self.tokens.first() != Some(flag)) {
            stem = &stem[1..];
        }
        let is_quantifier = |token: &Token| match token {
            Token::Syntax(text) => text.starts_with(['*', '+', '?', '{']),
            _ => false,
        };
        other.except.is_none()
            && !has_alternatives(&self.tokens)
            && !has_alternatives(stem)
            && self
                .tokens
                .strip_prefix(stem)
                .is_some_and(|it| !it.first().is_some_and(is_quantifier))
    }

    pub(super) fn split(&self) -> Split {
        self.budget.step(self.tokens.len());
        let is_anchored = self.tokens.first() == Some(&Token::Syntax("^".to_owned()));
        let tokens = &self.tokens[usize::from(is_anchored)..];
        let literal: String = tokens
            .iter()
            .map_while(|token| match token {
                Token::Literal(byte) if byte.is_ascii() => Some(char::from(*byte)),
                _ => None,
            })
            .collect();
        Split { is_anchored, rest: render(&tokens[literal.len()..], "$"), literal }
    }

    /// Returns the prefix of the paths that match, if the pattern tests nothing else.
    pub(super) fn as_prefix(&self) -> Option<String> {
        let Split { is_anchored, literal, rest } = self.split();
        let is_plain = self.is_lossless && self.except.is_none();
        let is_prefix = is_plain && is_anchored && matches!(&*rest, "" | ".*" | "(.*)");
        is_prefix.then_some(literal)
    }

    /// Returns the prefixes of the paths that match a pattern like `^/(a|b)/`.
    pub(super) fn as_prefixes(&self) -> Option<Vec<String>> {
        if let Some(prefix) = self.as_prefix() {
            return Some(vec![prefix]);
        }
        let Split { is_anchored, literal, .. } = self.split();
        let is_plain = is_anchored && self.is_lossless && self.except.is_none();
        let (open, rest) =
            self.tokens.get(1 + literal.len()..).filter(|_| is_plain)?.split_first()?;
        let close = rest.iter().position(|token| is(token, ")"));
        let (list, tail) = rest.split_at(close.filter(|_| is(open, "(") || is(open, "(?:"))?);
        let [tail] = &alternatives(&tail[1..])?[..] else { return None };
        let join = |text: Vec<u8>| {
            String::from_utf8([literal.as_bytes(), &text[..], &tail[..]].concat()).ok()
        };
        alternatives(list)?.into_iter().map(join).collect()
    }

    /// Returns text that all matching paths start with. It may be shorter than possible.
    pub(super) fn common_prefix(&self) -> String {
        let Split { is_anchored, mut literal, rest } = self.split();
        if !is_anchored || has_alternatives(&self.tokens) {
            return String::new();
        }
        if rest.starts_with(['?', '*', '{']) {
            literal.pop();
        }
        literal
    }

    /// Whether a path that matches can stop matching when text is appended.
    pub(super) fn depends_on_end(&self) -> bool {
        self.budget.step(self.tokens.len() / 16);
        depends_on_end(&self.tokens) || self.except.is_some()
    }

    /// Whether a path that ends with `tail` may have a match that extends beyond the first `skip`
    /// bytes of `tail`. For example, `\.html$` may end in `/index.html`. There may be false
    /// positives, but no false negatives.
    pub(super) fn may_end_in(&self, tail: &str, skip: usize) -> bool {
        self.budget.step(4 * tail.len() + compiled_size(self.as_str()) / 8);
        // A final `.*` extends a match, but never causes one.
        let tokens = stem(&self.tokens);
        // Only `tail` is searched, so each byte of the pattern may also match `^`, which stands for
        // the unknown text before `tail`.
        let relaxed = tokens.iter().map(|token| match token {
            Token::Literal(_) | Token::Class(_) => {
                format!("(?:{}|^)", render(std::slice::from_ref(token), ""))
            }
            Token::Syntax(syntax) if matches!(&**syntax, r"\b" | r"\B") => "(?:)".to_owned(),
            _ => render(std::slice::from_ref(token), "$"),
        });
        let max_rest = tail.len().saturating_sub(skip + 1);
        let pattern = format!("(?:{}).{{0,{max_rest}}}$", relaxed.collect::<String>());
        !self.is_lossless && self.as_str() == "^/"
            || pattern
                .parse::<Pattern>()
                .ok()
                .is_none_or(|pattern| pattern.is_match(tail.as_bytes()))
    }
}

/// Estimates the memory of a compiled pattern in bytes.
pub(super) fn compiled_size(pattern: &str) -> usize {
    // Only counted repetition lets a short pattern grow to the proxy's limit of 1 MiB.
    let automaton = if pattern.contains('{') {
        let fits = |limit: &usize| {
            RegexBuilder::new(pattern).unicode(false).size_limit(*limit).build().is_ok()
        };
        [4 << 10, 64 << 10].into_iter().find(fits).unwrap_or(1 << 20)
    } else {
        32 * pattern.len()
    };
    8 * 1024 + 3 * automaton
}

struct Lexer<'a> {
    rest: &'a [u8],
    tokens: Vec<Token>,
    names: Vec<(String, usize)>,
    is_lossless: bool,
}

impl Lexer<'_> {
    /// Translates the whole pattern. Returns `None` at syntax whose meaning is unknown.
    fn run(&mut self) -> Option<()> {
        // The first token of each open group, and the kind of look-around if it is one.
        let mut groups = Vec::new();
        while let Some(byte) = self.take() {
            match byte {
                b'\\' => self.escape()?,
                b'[' => self.class()?,
                b'(' => groups.push((self.tokens.len(), self.open_group()?)),
                b')' => match groups.pop()? {
                    (_, None) => self.syntax(")"),
                    (start, Some(kind)) => {
                        self.look_around(start, kind == "?!" && groups.is_empty());
                    }
                },
                b'.' => self.tokens.push(Token::Class(".".to_owned())),
                b'$' => self.tokens.push(Token::End),
                b'^' | b'|' => self.syntax(char::from(byte)),
                b'*' | b'+' | b'?' => self.quantifier(char::from(byte)),
                b'{' => self.brace()?,
                _ => self.tokens.push(Token::Literal(byte)),
            }
        }
        groups.is_empty().then_some(())
    }

    fn escape(&mut self) -> Option<()> {
        let token = match self.take()? {
            b'A' => Token::Syntax("^".to_owned()),
            b'z' => Token::Syntax("$".to_owned()),
            b'Z' => Token::End,
            byte @ (b'b' | b'B') if !self.rest.starts_with(b"{") => {
                Token::Syntax(format!("\\{}", char::from(byte)))
            }
            b'Q' => {
                while !self.rest.is_empty() && !self.skip("\\E") {
                    let byte = self.take()?;
                    self.tokens.push(Token::Literal(byte));
                }
                return Some(());
            }
            b'1'..=b'9' if !self.rest.first().is_some_and(u8::is_ascii_digit) => {
                // A backreference matches some text.
                self.is_lossless = false;
                self.syntax("(?:");
                self.tokens.push(Token::Class("(?s:.)".to_owned()));
                Token::Syntax("*)".to_owned())
            }
            byte => self.escaped_set(byte)?,
        };
        self.tokens.push(token);
        Some(())
    }

    /// Translates an escape that has the same meaning inside and outside of a class.
    fn escaped_set(&mut self, byte: u8) -> Option<Token> {
        Some(match byte {
            b'd' | b'D' | b's' | b'S' | b'w' | b'W' => {
                Token::Class(format!("\\{}", char::from(byte)))
            }
            b'n' => Token::Literal(b'\n'),
            b'r' => Token::Literal(b'\r'),
            b't' => Token::Literal(b'\t'),
            b'x' => {
                let mut digit = || char::from(self.take()?).to_digit(16);
                Token::Literal(u8::try_from(digit()? * 16 + digit()?).ok()?)
            }
            _ if byte.is_ascii_alphanumeric() => return None,
            _ => Token::Literal(byte),
        })
    }

    fn class(&mut self) -> Option<()> {
        let mut class = if self.skip("^") { "[^" } else { "[" }.to_owned();
        let start = class.len();
        loop {
            let item = match self.take()? {
                b']' if class.len() > start => break,
                b'[' if self.rest.starts_with(b":") => {
                    let len = self.rest.iter().position(|&byte| byte == b']')? + 1;
                    let (name, rest) = self.rest.split_at(len);
                    self.rest = rest;
                    let name = str::from_utf8(name).ok().filter(|name| name.ends_with(":]"))?;
                    class.extend(["[", name]);
                    continue;
                }
                b'\\' => self.take().and_then(|byte| self.escaped_set(byte))?,
                byte => Token::Literal(byte),
            };
            class += &class_item(&item);
            if matches!(item, Token::Literal(_)) && !self.rest.starts_with(b"-]") && self.skip("-")
            {
                let last = match self.take()? {
                    b'\\' => self.take().and_then(|byte| self.escaped_set(byte))?,
                    byte => Token::Literal(byte),
                };
                class.extend(["-", &class_item(&last)]);
            }
        }
        self.tokens.push(Token::Class(class + "]"));
        Some(())
    }

    /// Translates the start of a group. Returns the kind of look-around if it is one.
    #[expect(clippy::option_option, reason = "the outer `None` is the failure of all methods")]
    fn open_group(&mut self) -> Option<Option<&'static str>> {
        if let Some(kind) = ["?=", "?!", "?<=", "?<!"].into_iter().find(|kind| self.skip(kind)) {
            return Some(Some(kind));
        }
        if self.skip("?>") {
            self.is_lossless = false;
            self.syntax("(?:");
        } else if self.skip("?<") || self.skip("?P<") || self.skip("?'") {
            let len = self.rest.iter().position(|byte| b">'".contains(byte))?;
            let name = String::from_utf8_lossy(&self.rest[..len]).into_owned();
            self.rest = &self.rest[len + 1..];
            self.syntax("(");
            self.names.push((name, groups(&self.tokens)));
        } else if self.rest.starts_with(b"?") || self.rest.starts_with(b"*") {
            let flags = ["?:", "?i:", "?-i:"].into_iter().find(|flags| self.skip(flags));
            // The parenthesis that closes `(?i)` is translated like any other.
            let flags = flags.or_else(|| {
                let flags =
                    ["?i)", "?-i)"].into_iter().find(|f| self.rest.starts_with(f.as_bytes()));
                flags.map(|flags| flags.trim_end_matches(')')).filter(|flags| self.skip(flags))
            })?;
            self.syntax(format!("({flags}"));
        } else {
            self.syntax("(");
        }
        Some(None)
    }

    /// Replaces the look-around whose content begins at the token `start`. A negative look-ahead
    /// for literal texts at the end of a pattern, as in `/\.(?!well-known)`, has an equivalent.
    fn look_around(&mut self, start: usize, is_outer_negative: bool) {
        let content = self.tokens.split_off(start);
        let texts = alternatives(&content).filter(|texts| !texts.iter().any(Vec::is_empty));
        let is_last = matches!(self.rest, b"" | b".*" | b".*$");
        // With mixed case, `(?i)` would make different branches of the expansion overlap.
        let is_ambiguous = |texts: &[Vec<u8>]| {
            texts.len() > 1 && texts.iter().flatten().any(u8::is_ascii_uppercase)
        };
        match texts.filter(|texts| !is_ambiguous(texts)) {
            Some(texts) if is_outer_negative && is_last => {
                self.is_lossless &= self.rest != b".*$";
                self.rest = b"";
                self.none_of(&texts.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
            _ => {
                self.is_lossless = false;
                self.syntax("(?:)");
            }
        }
    }

    /// Adds a group that matches unless the rest of the text starts with one of `texts`, which are
    /// not empty.
    fn none_of(&mut self, texts: &[&[u8]]) {
        let first: BTreeSet<u8> = texts.iter().filter_map(|text| text.first().copied()).collect();
        let excluded: String =
            first.iter().map(|&byte| class_item(&Token::Literal(byte))).collect();
        self.syntax("(?:");
        self.syntax("$");
        self.syntax("|");
        self.tokens.push(Token::Class(format!("[^{excluded}]")));
        for byte in first {
            let rests: Vec<_> =
                texts.iter().filter_map(|text| text.strip_prefix(&[byte])).collect();
            if rests.iter().all(|rest| !rest.is_empty()) {
                self.syntax("|");
                self.tokens.push(Token::Literal(byte));
                self.none_of(&rests);
            }
        }
        self.syntax(")");
    }

    /// Translates a counted repetition. Any other brace is literal.
    fn brace(&mut self) -> Option<()> {
        let len = self.rest.iter().take_while(|byte| b"0123456789, ".contains(byte)).count();
        if len == 0 || self.rest.get(len) != Some(&b'}') {
            self.tokens.push(Token::Literal(b'{'));
            return Some(());
        }
        // Versions of PCRE disagree about `{,3}` and spaces.
        let counts = str::from_utf8(&self.rest[..len]).ok();
        let counts = counts.filter(|counts| !counts.starts_with(',') && !counts.contains(' '))?;
        self.rest = &self.rest[len + 1..];
        self.quantifier(format!("{{{counts}}}"));
        Some(())
    }

    fn quantifier(&mut self, quantifier: impl Into<String>) {
        self.syntax(quantifier);
        if self.skip("?") {
            self.syntax("?");
        } else if self.skip("+") {
            // A possessive quantifier matches a subset of what a greedy one does.
            self.is_lossless = false;
        }
    }

    fn syntax(&mut self, text: impl Into<String>) {
        self.tokens.push(Token::Syntax(text.into()));
    }

    fn take(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    fn skip(&mut self, text: &str) -> bool {
        self.rest.strip_prefix(text.as_bytes()).map(|rest| self.rest = rest).is_some()
    }
}

fn is(token: &Token, syntax: &str) -> bool {
    matches!(token, Token::Syntax(own) if own == syntax)
}

fn groups(tokens: &[Token]) -> usize {
    tokens.iter().filter(|token| is(token, "(")).count()
}

fn depends_on_end(tokens: &[Token]) -> bool {
    tokens.iter().any(|it| *it == Token::End || ["$", r"\b", r"\B"].iter().any(|end| is(it, end)))
}

/// Whether there is a `|` outside of all groups.
fn has_alternatives(tokens: &[Token]) -> bool {
    let mut depth = 0_usize;
    tokens.iter().any(|token| {
        let Token::Syntax(text) = token else { return false };
        depth += usize::from(text.starts_with('(') && !text.ends_with(')'));
        depth = depth.saturating_sub(usize::from(text.ends_with(')') && !text.starts_with('(')));
        depth == 0 && text == "|"
    })
}

/// Removes `tail`, which has one character for each token.
fn strip_tail<'a>(tokens: &'a [Token], tail: &str) -> Option<&'a [Token]> {
    let (rest, end) = tokens.split_at_checked(tokens.len().checked_sub(tail.len())?)?;
    (render(end, "$") == tail).then_some(rest)
}

/// Removes a tail that matches any rest of a path.
fn stem(tokens: &[Token]) -> &[Token] {
    let tails = [".*", ".*$", "(.*)", "(.*)$"];
    tails.into_iter().find_map(|tail| strip_tail(tokens, tail)).unwrap_or(tokens)
}

/// Returns the texts in `a|b|c`, or `None` if an alternative is not literal or is too long.
fn alternatives(tokens: &[Token]) -> Option<Vec<Vec<u8>>> {
    let literal = |tokens: &[Token]| {
        let bytes = tokens.iter().map(|token| match token {
            Token::Literal(byte) => Some(*byte),
            _ => None,
        });
        bytes.collect::<Option<Vec<_>>>().filter(|text| text.len() <= MAX_NEGATED_LEN)
    };
    tokens.split(|token| *token == Token::Syntax("|".to_owned())).map(literal).collect()
}

/// Returns the text of `tokens`, with `end` for [`Token::End`].
fn render(tokens: &[Token], end: &str) -> String {
    let text = |token: &Token| match token {
        Token::Literal(byte) => escape(*byte, br"\.+*?()|[]{}^$"),
        Token::Class(text) | Token::Syntax(text) => text.clone(),
        Token::End => end.to_owned(),
    };
    tokens.iter().map(text).collect()
}

fn class_item(token: &Token) -> String {
    match token {
        Token::Literal(byte) => escape(*byte, br"\[]^-&~"),
        other => render(std::slice::from_ref(other), ""),
    }
}

fn escape(byte: u8, special: &[u8]) -> String {
    match byte {
        _ if special.contains(&byte) => format!("\\{}", char::from(byte)),
        _ if byte.is_ascii_graphic() => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_translations_match_what_pcre_matches() {
        for (pcre, matching, other) in [
            (r"\.php$", &["/a.php", "/a.php\n"][..], &["/a.phps", "/aphp"][..]),
            (r"^/a.b", &["/a-b"], &["/a\nb"]),
            (r"/\.(?!well-known).*", &["/.git", "/.", "/.well"], &["/.well-known/a", "/a"]),
            (r"^/(?!api|app/)", &["/", "/ap", "/app"], &["/api", "/apis", "/app/x"]),
            (r"^/[\w-.[&&]+\<{a}$", &["/a-[&.<{a}"], &["/,<{a}"]),
            (r"^/[]a-c-e]{2}[[:digit:]]", &["/]-1", "/be2"], &["/dd1"]),
            (r"^/(?<name>é)(?i)b\Q.*\E", &["/éB.*"], &["/éBx"]),
        ] {
            let regex = Regex::new(pcre, false, &Budget::default());
            assert!(regex.is_lossless, "{pcre}");
            assert!(matching.iter().all(|path| regex.is_match(path)), "{}", regex.as_str());
            assert!(!other.iter().any(|path| regex.is_match(path)), "{}", regex.as_str());
        }
    }

    #[test]
    fn a_look_ahead_after_literal_text_becomes_an_exception() {
        let regex = Regex::for_location(r"^/(?!(api|v\d)/)(.*)\.js", false, &Budget::default());
        assert!(regex.is_lossless && !regex.is_match("/api/a.js") && !regex.is_match("/v1/a.js"));
        assert_eq!(regex.captures("/b/a.js")[2], "b/a");
        for pcre in ["^/(?!a)b|c", "/(?!a)b", "^/a+(?!a)b"] {
            assert!(!Regex::for_location(pcre, false, &Budget::default()).is_lossless, "{pcre}");
        }
    }

    #[test]
    fn a_pattern_implies_only_patterns_that_match_more() {
        for (own, other, expected) in [
            ("^/(a|b)/(c.*)", "^/(a|b)/", true),
            ("^/(a|b)/", "^/(a|b)/(.*)$", true),
            ("^/api/v(1|2)", "(?i)^/API", true),
            ("^/ab?", "^/ab", false),
            ("^/a|/b", "^/a", false),
            ("^/a/b", "^/a/b$", false),
            ("^/a", "^/(a|b.*)$", false),
        ] {
            let [own, other] = [own, other].map(|it| Regex::new(it, false, &Budget::default()));
            assert_eq!(own.implies(&other), expected, "{} {}", own.as_str(), other.as_str());
        }
    }

    #[test]
    fn other_translations_match_more() {
        for (pcre, matching) in [
            (r"^/a(?=b)bc", "/abc"),
            (r"(?<!x)\.js$", "/a.js"),
            (r"^/(a+)-\1$", "/aa-aa"),
            (r"^/a*+b", "/aab"),
            (r"^/(?>a|ab)c", "/ac"),
            (r"(?x) ^/a \h", "/a "),
            (r"^/(?!a).*\.css", "/b.css"),
        ] {
            let regex = Regex::new(pcre, false, &Budget::default());
            assert!(!regex.is_lossless && regex.is_match(matching), "{pcre}");
        }
    }

    #[test]
    fn matches_that_depend_on_an_index_file_are_found() {
        for (pcre, expected) in [
            (r"\.html$", true),
            (r"^/private/.+", true),
            (r"^/a/in", true),
            (r"(?x)unknown", true),
            (r"\.php$", false),
            (r"^(.+\.php)(.*)$", false),
            (r"/\.(?!well-known).*", false),
            (r"^/(build|tests)($|/)", false),
            (r"^/private/.*", false),
        ] {
            assert_eq!(
                Regex::new(pcre, false, &Budget::default()).may_end_in("/index.html", 1),
                expected,
                "{pcre}"
            );
        }
    }

    #[test]
    fn all_matches_start_with_the_common_prefix() {
        for (pcre, expected) in
            [("^/a.b", "/a"), ("^/ab?", "/a"), ("^/ab{0}", "/a"), ("^/a|/b", ""), ("/a", "")]
        {
            assert_eq!(Regex::new(pcre, false, &Budget::default()).common_prefix(), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_patterns_do_not_panic(pcre in r"[a1é(){}\[\]?!<=*+|^$.:,\\xQ-]{0,16}") {
            Regex::new(&pcre, true, &Budget::default()).may_end_in("/a", 1);
        }
    }
}
