//! `error_page` directives that only change the look of an error.
//!
//! `error-pages` sends each file like `404.html` in one directory, for that status and to any
//! client. So a directory is used only if nginx does the same with every such file in it.

use std::path::Path;

use super::action::Keys;
use super::content::{ErrorPage, Handlers};
use super::files::TryFiles;
use super::scope::Scope;
use super::syntax::Directive;
use crate::config::MAX_ERROR_PAGE_SIZE;

/// With these, a location may send something else than the file, or refuse some clients.
const DYNAMIC: [&str; 6] = ["grpc_pass", "if", "limit_except", "proxy_pass", "return", "rewrite"];

/// The same for directives that locations inherit, unless they are `off`.
const INHERITED: [&str; 6] = ["allow", "auth_basic", "auth_request", "deny", "ssi", "sub_filter"];

/// A value for `error-pages`, and the statuses that have a page in it.
struct Pages {
    directory: String,
    statuses: Vec<u16>,
}

impl<'a> Handlers<'a, '_> {
    /// Returns `error-pages` for the errors in `scope`, if its pages can be expressed.
    pub(super) fn error_page_keys(&self, scope: &Scope<'a>) -> Keys {
        let mut keys = Keys::default();
        if let Some(Pages { directory, statuses }) = self.pages(scope) {
            keys.set("error-pages", directory);
            if intercepts(scope) {
                keys.set_list("intercept-errors", statuses.into_iter().map(i64::from).collect());
            }
        }
        keys
    }

    /// Reports a directive of `scope`, unless [`Self::error_page_keys`] translates all of it.
    pub(super) fn report_page(&self, page: &ErrorPage<'a>, scope: &Scope<'a>) {
        if page.is_functional() {
            return self.notes.needed(page.directive, "the error is passed on to the client");
        }
        let mut missing = error_statuses(page);
        if missing.is_empty() {
            return self.notes.ignored(page.directive, "the proxy has no page for this status");
        }
        let translated = self.pages(scope).map(|it| it.statuses).unwrap_or_default();
        missing.retain(|status| !translated.contains(status));
        if missing.is_empty() {
            return;
        }
        let source = match self.public_file(page.target) {
            Some(file) => format!("copy {file}"),
            None => format!("if all clients may see it, save the response of {}", page.target),
        };
        let names: Vec<_> = missing.iter().map(|status| format!("{status}.html")).collect();
        let mut steps = vec![format!("{source} as {}", names.join(", "))];
        steps.push("put all error pages in one new directory".to_owned());
        steps.push("set `error-pages` to it".to_owned());
        if intercepts(scope) {
            steps.push(format!("add {missing:?} to `intercept-errors`"));
        }
        if page.new_status.is_some() {
            steps.push("the status can't be replaced".to_owned());
        }
        self.notes.ignored(page.directive, steps.join("; "));
    }

    /// Returns the first directory of `scope` whose pages nginx sends as `error-pages` would.
    fn pages(&self, scope: &Scope<'a>) -> Option<Pages> {
        let file_for = |status| {
            let page = ErrorPage::find(scope, status).filter(|it| it.new_status.is_none())?;
            self.public_file(page.target)
        };
        for status in ErrorPage::all(scope).iter().flat_map(error_statuses) {
            let Some(file) = file_for(status) else { continue };
            let Some(directory) = file.strip_suffix(&format!("/{status}.html")) else { continue };
            let statuses = self.statuses_in(directory);
            let is_same = |&it: &u16| file_for(it) == Some(format!("{directory}/{it}.html"));
            if statuses.contains(&status) && statuses.iter().all(is_same) {
                return Some(Pages { directory: directory.to_owned(), statuses });
            }
        }
        None
    }

    /// Returns the statuses that have a page in `directory`, or none if the proxy can't load one.
    fn statuses_in(&self, directory: &str) -> Vec<u16> {
        let mut known = self.page_directories.borrow_mut();
        let statuses = known.entry(directory.to_owned()).or_insert_with(|| {
            let mut statuses = Vec::new();
            for status in (400..600).take_while(|_| self.notes.budget.step(10)) {
                match Path::new(directory).join(format!("{status}.html")).metadata() {
                    Ok(it) if it.is_file() && it.len() <= MAX_ERROR_PAGE_SIZE as u64 => {
                        statuses.push(status);
                    }
                    Ok(_) => return Vec::new(),
                    Err(_) => {}
                }
            }
            statuses
        });
        statuses.clone()
    }

    /// Returns the file that nginx sends to every client after an internal redirect to `path`.
    fn public_file(&self, path: &str) -> Option<String> {
        let is_literal =
            |it: &str| it.starts_with('/') && !it.contains(['$', '?', '%']) && !it.contains("/..");
        if !is_literal(path) || path.ends_with('/') || self.has_server_script() {
            return None;
        }
        let scope = &self.root.find(path).scope;
        scope.check().ok()?;
        let is_server = std::ptr::eq(scope, &raw const self.root.scope);
        if (!is_server && DYNAMIC.iter().any(|name| !scope.own(name).is_empty()))
            || INHERITED.iter().any(|name| scope.is_on(name))
        {
            return None;
        }
        if let Some(try_files) = TryFiles::parse(scope).ok()?
            && try_files.candidates.first() != Some(&"$uri")
        {
            return None;
        }
        let root = scope.innermost(&["alias", "root"])?.own("root").first()?.value();
        is_literal(root).then(|| format!("{}{path}", root.trim_end_matches('/')))
    }

    /// Whether the server's script, which runs again for the page, does more than redirect.
    fn has_server_script(&self) -> bool {
        let scope = &self.root.scope;
        let own = scope.own("return").iter().chain(scope.own("rewrite")).copied();
        let conditional = scope.own("if").iter().flat_map(|it| it.children());
        own.chain(conditional).any(|it: &Directive| {
            it.name == "rewrite" || (it.name == "return" && !it.value().starts_with("30"))
        })
    }
}

/// Whether the pages also replace the errors of the location's upstream.
fn intercepts(scope: &Scope<'_>) -> bool {
    scope.is_on("proxy_intercept_errors") && scope.get("proxy_pass").is_some()
}

/// Returns the statuses of a directive for which the proxy can have a page.
fn error_statuses(page: &ErrorPage<'_>) -> Vec<u16> {
    let statuses = page.statuses.iter().filter_map(|it| it.parse().ok());
    // 494 to 499 are internal to nginx.
    statuses.filter(|status| matches!(status, 400..494 | 500..600)).collect()
}
