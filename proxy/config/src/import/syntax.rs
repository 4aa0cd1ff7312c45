//! Parses one file in nginx's configuration syntax, as `ngx_conf_read_token` does.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::budget::Budget;

/// The maximum depth of blocks and included files together.
pub(super) const MAX_DEPTH: usize = 64;

/// The maximum length of a name or an argument in bytes. nginx accepts 4 KiB.
const MAX_WORD_LEN: usize = 64 * 1024;

/// The memory of a directive and of each of its words, with spare capacity and temporary copies.
const DIRECTIVE_SIZE: usize = 256;
const WORD_SIZE: usize = 96;

/// A directive with its arguments, from which quotes and escapes are removed.
#[derive(Debug, Clone)]
pub(super) struct Directive {
    pub(super) name: String,
    arguments: Vec<String>,
    /// The directives in its braces. Empty for a block of Lua code.
    pub(super) block: Option<Vec<Self>>,
    pub(super) position: Position,
}

/// A line of a file, or the whole file if `line` is 0.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    pub(super) file: Arc<Path>,
    pub(super) line: usize,
}

/// Input that can't be read, or that nginx would reject.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InputError(String);

impl Directive {
    pub(super) fn arguments(&self) -> Vec<&str> {
        self.arguments.iter().map(String::as_str).collect()
    }

    /// Returns the first argument, or an empty string.
    pub(super) fn value(&self) -> &str {
        self.arguments.first().map_or("", String::as_str)
    }

    pub(super) fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    /// Returns the steps that reading its arguments takes.
    pub(super) fn steps(&self) -> usize {
        4 + self.arguments.iter().map(|argument| 4 + argument.len() / 16).sum::<usize>()
    }

    /// Whether this directive, or one at any depth in its block, satisfies `predicate`.
    pub(super) fn contains(&self, predicate: &dyn Fn(&Self) -> bool) -> bool {
        predicate(self) || self.children().iter().any(|child| child.contains(predicate))
    }
}

impl Position {
    /// Fails at this position if `budget` is exhausted.
    pub(super) fn check(&self, budget: &Budget) -> Result<(), InputError> {
        budget.check().map_err(|exceeded| self.error(exceeded.to_string()))
    }

    pub(super) fn error(&self, problem: impl Into<String>) -> InputError {
        InputError(
            format!("{self}: {}", problem.into()).replace(keycore_files::is_unprintable, "?"),
        )
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}", self.file.display()),
            line => write!(f, "{}:{line}", self.file.display()),
        }
    }
}

/// Parses the content of `file`. `include` is returned like any other directive.
pub(super) fn parse(
    text: &str,
    file: &Path,
    budget: &Budget,
) -> Result<Vec<Directive>, InputError> {
    Parser { rest: text, position: Position { file: file.into(), line: 1 }, budget }.block(None, 0)
}

/// Returns the directives with these names at any depth in `blocks`.
pub(super) fn find_all<'a>(mut blocks: Vec<&'a [Directive]>, names: &[&str]) -> Vec<&'a Directive> {
    let mut found = Vec::new();
    while let Some(block) = blocks.pop() {
        found.extend(block.iter().filter(|directive| names.contains(&&*directive.name)));
        blocks.extend(block.iter().map(Directive::children));
    }
    found
}

struct Parser<'a> {
    rest: &'a str,
    position: Position,
    budget: &'a Budget,
}

impl Parser<'_> {
    /// Parses directives up to the brace that closes the block `opened` there, or to the end.
    fn block(
        &mut self,
        opened: Option<&Position>,
        depth: usize,
    ) -> Result<Vec<Directive>, InputError> {
        if depth > MAX_DEPTH {
            return Err(self.position.error(format!("more than {MAX_DEPTH} nested blocks")));
        }
        let mut directives = Vec::new();
        loop {
            self.skip_space();
            match (self.peek(), opened) {
                (None, None) => return Ok(directives),
                (None, Some(opened)) => return Err(opened.error("this block has no closing }")),
                (Some('}'), Some(_)) => {
                    self.advance(1);
                    directives.shrink_to_fit();
                    return Ok(directives);
                }
                (Some(c @ ('}' | '{' | ';')), _) => {
                    return Err(self.position.error(format!("unexpected {c}")));
                }
                (Some(_), _) => directives.push(self.directive(depth)?),
            }
        }
    }

    fn directive(&mut self, depth: usize) -> Result<Directive, InputError> {
        let position = self.position.clone();
        self.budget.hold(DIRECTIVE_SIZE);
        let name = self.word()?;
        let mut arguments = Vec::new();
        let terminator = loop {
            self.skip_space();
            match self.peek() {
                None | Some('}') => return Err(position.error("this directive lacks its ;")),
                Some(terminator @ (';' | '{')) => break terminator,
                Some(_) => arguments.push(self.word()?),
            }
        };
        self.advance(1);
        let block = match terminator {
            ';' => None,
            _ if name.ends_with("_by_lua_block") => {
                self.skip_lua().ok_or_else(|| position.error("this Lua block has no closing }"))?;
                Some(Vec::new())
            }
            _ => Some(self.block(Some(&position), depth + 1)?),
        };
        Ok(Directive { name, arguments, block, position })
    }

    /// Parses a quoted or plain word. Within a plain word, `#`, `}` and quotes are literal.
    fn word(&mut self) -> Result<String, InputError> {
        let start = self.position.clone();
        let quote = self.peek().filter(|c| matches!(c, '"' | '\''));
        self.advance(usize::from(quote.is_some()));
        let mut word = String::new();
        let mut follows_dollar = false;
        loop {
            let ends_word = |c| is_space(c) || c == ';' || (c == '{' && !follows_dollar);
            if quote.is_none() && self.peek().is_none_or(ends_word) {
                break;
            }
            let c = self.take().ok_or_else(|| start.error("this quote is not closed"))?;
            follows_dollar = c == '$' || (follows_dollar && c == '{');
            match c {
                '\\' => match self.take() {
                    Some(escaped @ ('"' | '\'' | '\\')) => word.push(escaped),
                    Some('t') => word.push('\t'),
                    Some('r') => word.push('\r'),
                    Some('n') => word.push('\n'),
                    other => word.extend(std::iter::once('\\').chain(other)),
                },
                _ if Some(c) == quote => break,
                _ => word.push(c),
            }
            if word.len() > MAX_WORD_LEN {
                let limit = MAX_WORD_LEN / 1024;
                return Err(start.error(format!("this word or quote is longer than {limit} KiB")));
            }
        }
        if quote.is_some() && self.peek().is_some_and(|c| !is_space(c) && !";{)".contains(c)) {
            return Err(self.position.error("a space or ; must follow the closing quote"));
        }
        if word.contains(char::REPLACEMENT_CHARACTER) {
            return Err(start.error("this line is not UTF-8: convert the file with iconv"));
        }
        if !self.budget.hold(WORD_SIZE + word.capacity()) {
            return Err(start.error("there are too many directives: import fewer at a time"));
        }
        Ok(word)
    }

    fn skip_space(&mut self) {
        loop {
            match self.peek() {
                Some('#') => self.skip_line(),
                Some(c) if is_space(c) => self.advance(1),
                _ => return,
            }
        }
    }

    fn skip_line(&mut self) {
        self.advance(self.rest.find('\n').unwrap_or(self.rest.len()));
    }

    /// Skips Lua code and its closing brace. Braces in strings and comments don't count.
    fn skip_lua(&mut self) -> Option<()> {
        let mut depth = 1_usize;
        while depth > 0 {
            let comment = self.rest.strip_prefix("--");
            if let Some(end) = long_bracket_end(comment.unwrap_or(self.rest)) {
                self.advance(self.rest.find(&end)? + end.len());
            } else if comment.is_some() {
                self.skip_line();
            } else {
                match self.take()? {
                    '{' => depth += 1,
                    '}' => depth -= 1,
                    quote @ ('"' | '\'') => self.skip_lua_string(quote)?,
                    _ => {}
                }
            }
        }
        Some(())
    }

    fn skip_lua_string(&mut self, quote: char) -> Option<()> {
        loop {
            match self.take()? {
                '\\' => drop(self.take()),
                c if c == quote => return Some(()),
                _ => {}
            }
        }
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn take(&mut self) -> Option<char> {
        self.peek().inspect(|c| self.advance(c.len_utf8()))
    }

    fn advance(&mut self, len: usize) {
        let (skipped, rest) = self.rest.split_at(len);
        self.position.line += skipped.matches('\n').count();
        self.rest = rest;
    }
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// If `code` starts with a long bracket of Lua, like `[==[`, returns the one that closes it.
fn long_bracket_end(code: &str) -> Option<String> {
    let inner = code.strip_prefix('[')?;
    let level = inner.bytes().take_while(|&byte| byte == b'=').count();
    inner[level..].starts_with('[').then(|| format!("]{}]", &inner[..level]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_text(text: &str) -> Result<Vec<Directive>, String> {
        parse(text, Path::new("f"), &Budget::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn words_are_split_and_unescaped_as_in_nginx() {
        for (text, expected) in [
            (r#"a "b c" 'd"e' "";"#, &["b c", "d\"e", ""][..]),
            (r#"a "\"\\\n" \.php$ x\;y;"#, &["\"\\\n", r"\.php$", r"x\;y"]),
            ("a b#c d}e f\"g # h;\r\n i;", &["b#c", "d}e", "f\"g", "i"]),
            ("a ${b}c $d{}", &["${b}c", "$d"]),
            ("a ${{b;", &["${{b"]),
            (r#"if ($a = "b"){}"#, &["($a", "=", "b", ")"]),
        ] {
            assert_eq!(parse_text(text).unwrap()[0].arguments(), expected, "{text}");
        }
    }

    #[test]
    fn lua_code_is_skipped() {
        let text = "access_by_lua_block {\n t = {#x} s = '}\\'' -- it's }\n u = [=[ ]] } ]=]\n\
                    --[[ }\n ]] }\ndeny all;";
        let directives = parse_text(text).unwrap();
        assert_eq!((&*directives[1].name, directives[1].position.line), ("deny", 6));
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("a;\nb {\nc;", "f:2: this block has no closing }"),
            ("a {\nb }", "f:2: this directive lacks its ;"),
            ("a;\n\n}", "f:3: unexpected }"),
            ("a;;", "f:1: unexpected ;"),
            ("\na 'b;\n", "f:2: this quote is not closed"),
            ("a 'b'c;", "f:1: a space or ;"),
            ("a \u{fffd};", "f:1: this line is not UTF-8"),
            ("a_by_lua_block { '}", "f:1: this Lua block"),
            (&"a {".repeat(10_000), "f:1: more than 64 nested blocks"),
        ] {
            assert!(parse_text(text).unwrap_err().starts_with(expected), "{expected}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in r#"(a_by_lua_block|[a é;{}"'\\#$\n\[\]=-])*"#) {
            let _ = parse_text(&text);
        }
    }
}
