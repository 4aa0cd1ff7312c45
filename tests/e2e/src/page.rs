//! Extracts the commands and files from a page in docs, so that a test can follow its instructions.

/// One instruction: a fenced block with a file, or one command of a console block.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Runs a shell command line.
    Command(String),
    /// Adds text to a file. The block's first line names the file in a comment: `# /etc/FILE` to
    /// append, or `<!-- /etc/FILE, below LINE -->` to insert.
    File {
        /// The absolute path.
        path: String,
        /// Part of the line after which the text is inserted; `None` to append.
        below: Option<String>,
        /// The text to add.
        text: String,
    },
}

/// Returns the steps between `heading` and the next heading, from the first page that has it.
/// Program output and unnamed files are skipped.
///
/// # Panics
///
/// If no page has the heading, or if there are no steps below it.
#[track_caller]
pub fn steps(pages: &[&str], heading: &str) -> Vec<Step> {
    let heading_line = format!("\n{heading}\n");
    let below = pages.iter().find_map(|page| Some(page.split_once(&heading_line)?.1));
    let section = below.unwrap_or_else(|| panic!("no page has the heading {heading}"));
    let end = section.find("\n##").unwrap_or(section.len());
    let mut steps = Vec::new();
    for block in section[..end].split("```").skip(1).step_by(2) {
        let (language, text) = block.split_once('\n').expect("a line for each fence");
        if language == "console" {
            steps.extend(commands(text).into_iter().map(Step::Command));
        } else if let Some((name, text)) = text.split_once('\n')
            && let Some(name) = name.strip_prefix("# /").or(name.strip_prefix("<!-- /"))
        {
            let path = format!("/{}", name.split([' ', ',', ':']).next().unwrap_or(name));
            let position = name.trim_end_matches(" -->").split_once(", below ");
            let below = position.map(|(_, line)| line.to_owned());
            steps.push(Step::File { path, below, text: text.to_owned() });
        }
    }
    assert!(!steps.is_empty(), "no steps below {heading}");
    steps
}

/// Returns the lines that follow a prompt, without trailing comments.
fn commands(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ");
    let typed = text.lines().filter_map(|line| line.strip_prefix("# ").or(line.strip_prefix("$ ")));
    typed.map(|line| line.split(" # ").next().unwrap_or(line).trim().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# A page\n\n## One\n\nText.\n\n```ini\n# /etc/one.ini, as root\nkey = 1\n\
                        ```\n\n```console\n# first --long \\\n  line       # why\nan answer\n$ \
                        second\n```\n\n```text\na drawing\n```\n\n```xml\n<!-- /etc/two.xml, below \
                        <Two> -->\n<Three/>\n```\n\n## Two\n\n```console\n$ \
                        other\n```\n";

    #[test]
    fn steps_are_the_commands_and_named_files_of_a_section() {
        let [first, second] = ["first --long    line", "second"].map(str::to_owned);
        let [ini, xml] = ["/etc/one.ini", "/etc/two.xml"].map(str::to_owned);
        assert_eq!(
            steps(&["# Another\n", PAGE], "## One"),
            [
                Step::File { path: ini, below: None, text: "key = 1\n".to_owned() },
                Step::Command(first),
                Step::Command(second),
                Step::File {
                    path: xml,
                    below: Some("<Two>".to_owned()),
                    text: "<Three/>\n".to_owned()
                }
            ]
        );
        assert_eq!(steps(&[PAGE], "## Two"), [Step::Command("other".to_owned())]);
    }
}
