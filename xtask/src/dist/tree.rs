//! Lays out the files that a package installs.

use std::path::Path;
use std::process::Command;

use super::Format;
use super::architecture::Architecture;
use super::crates::Crates;
use super::files;
use super::package::Package;
use super::revision::Revision;
use crate::error::Error;
use crate::process::output_of;

/// The inputs of the packages for one architecture.
pub(super) struct Contents<'a> {
    pub(super) revision: &'a Revision,
    pub(super) architecture: Architecture,
    pub(super) programs: &'a Path,
    pub(super) crates: Crates,
    /// The same programs for the host architecture. They generate the man pages and completions.
    native: &'a Path,
}

impl<'a> Contents<'a> {
    pub(super) fn new(
        revision: &'a Revision,
        architecture: Architecture,
        programs: &'a Path,
        native: &'a Path,
    ) -> Result<Self, Error> {
        let crates = Crates::find(&revision.sources, architecture)?;
        Ok(Self { revision, architecture, programs, crates, native })
    }

    pub(super) fn file_name(&self, name: &str, kind: &str) -> String {
        self.revision.file_name(name, self.architecture, kind)
    }

    /// Puts the package's files below `root`, which stands for /, or in the tarball for /usr/local.
    pub(super) fn lay_out(
        &self,
        package: &Package,
        format: Format,
        root: &Path,
    ) -> Result<(), Error> {
        let is_tarball = matches!(format, Format::Tar);
        let prefix = if is_tarball { root.to_owned() } else { root.join("usr") };
        for binary in package.binaries() {
            if binary.ends_with(".so") {
                self.library(binary, format, &prefix)?;
            } else {
                self.program(binary, format, &prefix)?;
                // Servers are in section 8. That also avoids a name conflict between the pages of
                // hsm-kms and `hsm kms`.
                self.manual(binary, if package.units.is_empty() { "1" } else { "8" }, &prefix)?;
            }
        }
        if !package.units.is_empty() {
            self.services(package, if is_tarball { "/usr/local" } else { "/usr" }, &prefix)?;
        }
        let documents = prefix.join("share/doc").join(package.name);
        self.documents(package, &documents)?;
        let rotation = self.revision.packaging(package.name).join("logrotate");
        if rotation.is_file() {
            let directory = if is_tarball { documents.join("examples") } else { root.join("etc") };
            files::copy(&rotation, &directory.join("logrotate.d").join(package.name), 0o644)?;
        }
        if !is_tarball {
            for directory in package.configuration {
                files::make_directory(&root.join("etc").join(directory))?;
            }
        }
        Ok(())
    }

    fn library(&self, name: &str, format: Format, prefix: &Path) -> Result<(), Error> {
        let (directory, mode) = match format {
            Format::Deb => (format!("lib/{}-linux-gnu/pkcs11", self.architecture.gnu()), 0o644),
            // rpm looks for dependencies in executable files only.
            Format::Rpm => ("lib64/pkcs11".to_owned(), 0o755),
            Format::Tar => ("lib".to_owned(), 0o644),
        };
        files::copy(&self.programs.join(name), &prefix.join(directory).join(name), mode)
    }

    fn program(&self, name: &str, format: Format, prefix: &Path) -> Result<(), Error> {
        files::copy(&self.programs.join(name), &prefix.join("bin").join(name), 0o755)?;
        let zsh = match format {
            Format::Deb => "vendor-completions",
            Format::Rpm | Format::Tar => "site-functions",
        };
        for (shell, file) in [
            ("bash", format!("bash-completion/completions/{name}")),
            ("fish", format!("fish/vendor_completions.d/{name}.fish")),
            ("zsh", format!("zsh/{zsh}/_{name}")),
        ] {
            let mut completions = Command::new(self.native.join(name));
            completions.args(["completions", shell]);
            files::write(&prefix.join("share").join(file), output_of(completions)?, 0o644)?;
        }
        Ok(())
    }

    fn manual(&self, program: &str, section: &str, prefix: &Path) -> Result<(), Error> {
        let output_directory = self.revision.scratch()?;
        let mut man = Command::new(self.native.join(program));
        man.arg("man").arg(output_directory.path());
        output_of(man)?;
        let pages = prefix.join(format!("share/man/man{section}"));
        for page in files::list_recursively(output_directory.path())? {
            // The programs generate section 1, in the title and in references to subcommands.
            let title = format!(".TH {}", page.with_extension("").display());
            let text = files::read(&output_directory.path().join(&page))?
                .replace(&format!("{title} 1"), &format!("{title} {section}"))
                .replace("(1)\n", &format!("({section})\n"));
            files::write(&pages.join(page.with_extension(section)), text, 0o644)?;
        }
        files::compress(&pages)
    }

    /// `installed` is the path of `prefix` on the user's machine.
    fn services(&self, package: &Package, installed: &str, prefix: &Path) -> Result<(), Error> {
        for unit in package.units {
            let text = files::read(&self.revision.sources.join("docs/systemd").join(unit))?;
            let text = text.replace("/usr/local", installed);
            files::write(&prefix.join("lib/systemd/system").join(unit), text, 0o644)?;
        }
        let name = package.name;
        for kind in ["sysusers", "tmpfiles"] {
            let source = self.revision.packaging(&format!("{name}/{kind}.conf"));
            files::copy(&source, &prefix.join(format!("lib/{kind}.d/{name}.conf")), 0o644)?;
        }
        Ok(())
    }

    fn documents(&self, package: &Package, directory: &Path) -> Result<(), Error> {
        let copy = |from: &str, to: &str| {
            files::copy(&self.revision.sources.join(from), &directory.join(to), 0o644)
        };
        for sample in package.samples {
            let name = sample.rsplit('/').next().unwrap_or(sample);
            copy(sample, &format!("examples/{name}"))?;
        }
        // Messages and --help refer to these pages.
        if package.name == "hsm-tools" {
            let mut git = Command::new("git");
            git.current_dir(&self.revision.sources);
            git.args(["ls-files", "-z", "docs", "README.md", "CHANGELOG.md", "SECURITY.md"]);
            output_of(git)?.split_terminator('\0').try_for_each(|page| copy(page, page))?;
        }
        let copyright = files::read(&self.revision.packaging("copyright"))?
            + &files::read(&self.revision.sources.join("LICENSE-MIT"))?;
        files::write(&directory.join("copyright"), copyright, 0o644)?;
        let notices = directory.join("third-party-notices");
        files::write(&notices, self.crates.notices(package)?, 0o644)?;
        files::compress(&notices)
    }
}
