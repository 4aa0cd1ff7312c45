//! Rewrites a pattern so that it also matches the spellings of its paths in another case.
//!
//! `(?i)` alone is not enough. It narrows negated classes, so that `[^A-Z]` matches no letter, and
//! it covers only ASCII.

use std::ops::Range;

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{Ast, Span};

use super::patterns::Patterns;
use crate::http::path::fold_non_ascii;

/// The parts of a pattern for which `(?i)` is not enough.
enum Part {
    /// A class in brackets.
    Class,
    /// Adjacent literal bytes outside of ASCII.
    NonAscii(Vec<u8>),
}

/// Returns a pattern that matches everything that `regex` matches, and the same in lower case.
pub(super) fn caseless(regex: &str) -> String {
    let mut parts = Vec::new();
    if let Ok(ast) = Parser::new().parse(regex) {
        find_parts(&ast, &mut parts);
    }
    if parts.is_empty() && !regex.contains("(?u") {
        return format!("(?i){regex}");
    }
    // Unicode mode can't ignore case, so a pattern that enables it may stay as it is.
    let mut candidates = [true, false].into_iter().map(|fold| rewrite(regex, &parts, fold));
    candidates.find(|other| keeps_meaning(regex, other)).unwrap_or_else(|| regex.to_owned())
}

/// Appends the parts with their positions, from left to right. The parser limits the depth.
fn find_parts(ast: &Ast, parts: &mut Vec<(Range<usize>, Part)>) {
    let range = |span: &Span| span.start.offset..span.end.offset;
    match ast {
        Ast::ClassBracketed(class) => parts.push((range(&class.span), Part::Class)),
        Ast::Literal(literal) if !literal.c.is_ascii() => {
            let bytes = literal.byte().map_or_else(|| literal.c.to_string().into(), |b| vec![b]);
            let range = range(&literal.span);
            match parts.last_mut() {
                Some((last, Part::NonAscii(run))) if last.end == range.start => {
                    last.end = range.end;
                    run.extend(bytes);
                }
                _ => parts.push((range, Part::NonAscii(bytes))),
            }
        }
        Ast::Repetition(repetition) => {
            // The operator applies to the last literal only, so that must not join a run.
            let mut repeated = Vec::new();
            find_parts(&repetition.ast, &mut repeated);
            parts.extend(repeated);
        }
        Ast::Group(group) => find_parts(&group.ast, parts),
        Ast::Alternation(list) => list.asts.iter().for_each(|ast| find_parts(ast, parts)),
        Ast::Concat(list) => list.asts.iter().for_each(|ast| find_parts(ast, parts)),
        _ => {}
    }
}

fn rewrite(regex: &str, parts: &[(Range<usize>, Part)], folds_classes: bool) -> String {
    let mut rewritten = "(?i)".to_owned();
    let mut end = 0;
    for (range, part) in parts {
        rewritten += &regex[end..range.start];
        end = range.end;
        let text = &regex[range.clone()];
        rewritten += &match part {
            Part::Class if folds_classes => format!("(?:{text}|(?-i:{text}))"),
            Part::Class => format!("(?-i:{text})"),
            Part::NonAscii(bytes) => {
                let escape = |byte: &u8| format!("\\x{byte:02x}");
                let folded: String = fold_non_ascii(bytes).iter().map(escape).collect();
                format!("(?:(?-i:{text})|(?-u:{folded}))")
            }
        };
    }
    rewritten + &regex[end..]
}

/// Whether a rewritten pattern compiles, and is no broader than intended. `(?i)[A-Z]` is: it
/// matches every path with a letter.
fn keeps_meaning(regex: &str, rewritten: &str) -> bool {
    let both = Patterns::new(vec![(0, regex.to_owned()), (1, rewritten.to_owned())]);
    both.is_ok_and(|both| !(b'a'..=b'z').all(|letter| both.matching(&[b'/', letter]) == [1]))
}
