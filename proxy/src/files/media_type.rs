//! Determines a file's `Content-Type` from its extension.

use http::HeaderValue;

use crate::config::MediaType;

const UNKNOWN: HeaderValue = HeaderValue::from_static("application/octet-stream");

pub(super) fn for_path(path: &[u8], configured: &[MediaType]) -> HeaderValue {
    let extension = path.iter().rposition(|&byte| byte == b'.').map(|dot| &path[dot + 1..]);
    let extension = extension.and_then(|it| str::from_utf8(it).ok()).unwrap_or_default();
    if let Some(configured) = MediaType::find(configured, extension) {
        return configured.clone();
    }
    if let Some(known) = known_type(&extension.to_ascii_lowercase()) {
        return HeaderValue::from_static(known);
    }
    match mime_guess::from_ext(extension).first_raw() {
        Some(text) if text.starts_with("text/") => {
            HeaderValue::try_from(format!("{text}; charset=utf-8")).unwrap_or(UNKNOWN)
        }
        Some(other) => HeaderValue::from_static(other),
        None => UNKNOWN,
    }
}

/// Returns the types for which `mime_guess` is outdated, or which are so common that they should
/// not be formatted each time. They follow IANA's registry, or else Debian's `mime.types` and
/// mime-db. XML declares its own encoding, so it gets no `charset`.
fn known_type(extension: &str) -> Option<&'static str> {
    Some(match extension {
        "dcm" => "application/dicom",
        "fdf" => "application/fdf",
        "tgz" => "application/gzip",
        "class" => "application/java-vm",
        "map" => "application/json",
        "cer" => "application/pkix-cert",
        "sieve" | "siv" => "application/sieve",
        "smi" => "application/smil+xml",
        "sql" => "application/sql",
        "toml" => "application/toml",
        "m3u8" => "application/vnd.apple.mpegurl",
        "dll" => "application/vnd.microsoft.portable-executable",
        "cab" => "application/vnd.ms-cab-compressed",
        "rar" => "application/vnd.rar",
        "mmf" => "application/vnd.smaf",
        "wsdl" => "application/wsdl+xml",
        "rpm" => "application/x-redhat-package-manager",
        "xfdf" => "application/xfdf",
        "xlf" => "application/xliff+xml",
        "xml" | "xsd" => "application/xml",
        "dtd" => "application/xml-dtd",
        "xslt" => "application/xslt+xml",
        "yaml" | "yml" => "application/yaml",
        "amr" => "audio/amr",
        "mid" | "midi" | "rmi" => "audio/midi",
        "m4a" | "m4b" | "m4p" => "audio/mp4",
        "aif" | "aifc" | "aiff" => "audio/x-aiff",
        "pls" => "audio/x-scpls",
        "otf" => "font/otf",
        "woff" => "font/woff",
        "exr" => "image/aces",
        "dpx" => "image/dpx",
        "emf" => "image/emf",
        "fits" => "image/fits",
        "jls" => "image/jls",
        "jph" => "image/jph",
        "jpgm" => "image/jpm",
        "jxr" => "image/jxr",
        "jxs" => "image/jxs",
        "ktx2" => "image/ktx2",
        "psd" => "image/vnd.adobe.photoshop",
        "dwg" => "image/vnd.dwg",
        "dxf" => "image/vnd.dxf",
        "pcx" => "image/vnd.zbrush.pcx",
        "wmf" => "image/wmf",
        "mtl" => "model/mtl",
        "obj" => "model/obj",
        "step" | "stp" => "model/step",
        "stl" => "model/stl",
        "u3d" => "model/u3d",
        "dwf" => "model/vnd.dwf",
        "wrl" => "model/vrml",
        "x3db" => "model/x3d+fastinfoset",
        "x3dv" => "model/x3d-vrml",
        "css" => "text/css; charset=utf-8",
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" | "cjs" => "text/javascript; charset=utf-8",
        "spdx" => "text/spdx; charset=utf-8",
        "roff" | "tr" => "text/troff; charset=utf-8",
        "wgsl" => "text/wgsl; charset=utf-8",
        "dif" | "dv" => "video/dv",
        "m4s" => "video/iso.segment",
        "m2t" | "m2ts" | "mts" | "ts" => "video/mp2t",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_a_charset_and_unknown_files_are_binary() {
        for (path, expected) in [
            ("a/b.MJS", "text/javascript; charset=utf-8"),
            ("a.min.txt", "text/plain; charset=utf-8"),
            ("a.rpm", "application/x-redhat-package-manager"),
            ("a.m4a", "audio/mp4"),
            ("a.m3u8", "application/vnd.apple.mpegurl"),
            ("a.wasm", "application/wasm"),
            ("a.svg", "image/svg+xml"),
            ("a.html/b", "application/octet-stream"),
            ("html", "application/octet-stream"),
        ] {
            assert_eq!(for_path(path.as_bytes(), &[]), expected, "{path}");
        }
    }
}
