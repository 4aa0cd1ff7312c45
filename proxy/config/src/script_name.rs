//! Recognizes the names of files that web servers run as scripts.

/// The first letters of the extensions of scripts, such as `php5`, `phtml` and `aspx`.
const SCRIPT_EXTENSIONS: [&[u8; 3]; 5] = [b"php", b"pht", b"cgi", b"asp", b"jsp"];

/// Whether the last segment of a decoded path is the name of a script.
pub fn is_script(path: &[u8]) -> bool {
    let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    name.split(|&byte| byte == b'.').skip(1).any(is_script_extension)
}

/// Whether the text after a dot starts with the extension of a script.
pub fn is_script_extension(extension: &[u8]) -> bool {
    let start = extension.first_chunk::<3>().map(|start| start.map(|byte| byte | 0x20));
    start.is_some_and(|start| SCRIPT_EXTENSIONS.contains(&&start))
}
