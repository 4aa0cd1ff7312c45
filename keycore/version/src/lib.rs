//! The version and commit that the programs print for `--version`.
//!
//! This is a macro because a build script would make every commit rebuild all targets of each
//! package that uses it. With the macro, only the target that expands it is rebuilt: use it in a
//! binary, not in a library.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// The length of the commit hash. git's own abbreviation varies between clones, which would make
/// builds irreproducible.
const COMMIT_DIGITS: usize = 12;

/// Expands to a `&'static str` like `0.2.0 (commit 0123456789ab)`.
///
/// Outside a git checkout, the commit comes from the environment variable `HSM_COMMIT`, or is
/// `unknown`.
#[proc_macro]
pub fn version(_input: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let from_env = || std::env::var("HSM_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = head(&package).or_else(from_env).unwrap_or_else(|| "unknown".to_owned());
    let commit: String = commit.chars().take(COMMIT_DIGITS).collect();
    // The compiler reports these files and the variable to cargo, which rebuilds when they change.
    let mut code = String::from("{ const _: Option<&str> = option_env!(\"HSM_COMMIT\");");
    for file in head_files(&package).iter().filter_map(|file| file.to_str()) {
        code += &format!("const _: &[u8] = include_bytes!({file:?});");
    }
    code += &format!("concat!(env!(\"CARGO_PKG_VERSION\"), \" (commit \", {commit:?}, \")\") }}");
    code.parse().expect("valid tokens")
}

/// Returns the current commit, unless the package only lies inside another project's repository.
fn head(package: &Path) -> Option<String> {
    git(package, &["ls-files", "--error-unmatch", "Cargo.toml"])?;
    git(package, &["rev-parse", "HEAD"])
}

/// Returns the files to watch: at least one of them changes with every new commit.
fn head_files(package: &Path) -> Vec<PathBuf> {
    let branch = git(package, &["symbolic-ref", "--quiet", "HEAD"]);
    ["HEAD", "logs/HEAD", "reftable/tables.list"]
        .into_iter()
        .chain(branch.as_deref())
        .filter_map(|name| git(package, &["rev-parse", "--git-path", name]))
        .map(|path| package.join(path))
        .filter(|path| path.is_file())
        .collect()
}

fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(directory).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn each_new_commit_changes_a_watched_file() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let run = |line: &str| {
            let options = "-c user.name=test -c user.email=test@example.org -c commit.gpgsign=no";
            let arguments: Vec<_> = options.split(' ').chain(line.split(' ')).collect();
            git(root, &arguments).expect(line)
        };
        std::fs::write(root.join("Cargo.toml"), "").unwrap();
        assert_eq!(head(root), None);
        run("init");
        run("commit --allow-empty -m first");
        assert_eq!(head(root), None, "the repository is another project's");
        run("add Cargo.toml");
        for before in ["status", "pack-refs --all", "checkout --detach"] {
            run(before);
            let files = head_files(root);
            let contents = || files.iter().map(|file| std::fs::read(file).ok()).collect::<Vec<_>>();
            let old = contents();
            run("commit --allow-empty -m next");
            assert_ne!(contents(), old, "{before}");
            assert_eq!(head(root).unwrap(), run("log -1 --format=%H"));
        }
    }
}
