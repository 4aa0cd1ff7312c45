//! The pages, and the bytes that each of their events has to wait for.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::link::{Link, Protocol};
use Resource::{Deferred, Download, HeadScript, Image, LateScript, Module, Stylesheet, Urgent};
use xtask::error::Error;

pub(super) const PAGES: [Page; 4] = [
    Page {
        name: "article",
        resources: &[
            (Stylesheet, 2, 50_000),
            (HeadScript, 2, 50_000),
            (Image, 50, 30_000),
            (LateScript, 6, 50_000),
        ],
    },
    Page {
        name: "application",
        resources: &[
            (Stylesheet, 1, 50_000),
            (HeadScript, 2, 30_000),
            (Module, 20, 15_000),
            (Deferred, 20, 15_000),
            (Image, 20, 30_000),
        ],
    },
    URGENT,
    DOWNLOAD,
];

pub(super) const DOWNLOAD: Page = Page { name: "download", resources: &[(Download, 1, 2_000_000)] };

pub(super) const URGENT: Page =
    Page { name: "urgent", resources: &[(Download, 30, 200_000), (Urgent, 1, 100_000)] };

pub(super) const WARM_UP: Page =
    Page { name: "warm-up", resources: &[(Stylesheet, 1, 100), (Module, 1, 100), (Image, 1, 100)] };

/// A GIF of one pixel. Browsers ignore the padding after it.
const GIF: &[u8] = b"GIF89a\x01\0\x01\0\x80\0\0\0\0\0\0\0\0,\0\0\0\0\x01\0\x01\0\0\x02\x02D\x01\0;";

/// The time of each event, in milliseconds.
pub(super) type Times = BTreeMap<Event, f64>;

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Event {
    FirstPaint,
    DomContentLoaded,
    Urgent,
    Total,
}

impl Event {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::FirstPaint => "first paint",
            Self::DomContentLoaded => "DOMContentLoaded",
            Self::Urgent => "urgent fetch",
            Self::Total => "total",
        }
    }
}

pub(super) struct Page {
    pub(super) name: &'static str,
    /// The kind, number and length of its resources, in the document's order.
    resources: &'static [(Resource, usize, usize)],
}

impl Page {
    /// Returns the length of the resources that are needed up to this event.
    pub(super) fn bytes_until(&self, event: Event) -> usize {
        let needed = self.resources.iter().filter(|(kind, ..)| kind.blocks() <= event);
        needed.map(|(_, count, length)| count * length).sum()
    }

    /// Returns the time of each event if the link carried only the bytes that it needs.
    pub(super) fn limits(&self, link: &Link, protocol: &Protocol) -> Times {
        let limit = |event| match (event, self.bytes_until(event) as f64) {
            (Event::Urgent, bytes) => link.time(1.0, bytes),
            (_, bytes) => link.cold_time(protocol, self.html().len() as f64, bytes),
        };
        let events = self.resources.iter().map(|(kind, ..)| kind.blocks());
        events.map(|event| (event, limit(event).round())).collect()
    }

    fn html(&self) -> String {
        let tags = self.files().map(|(kind, name, _)| kind.tag(&name));
        document_start() + &tags.collect::<String>()
    }

    fn files(&self) -> impl Iterator<Item = (Resource, String, usize)> {
        self.resources.iter().flat_map(|&(kind, count, length)| {
            let extension = match kind {
                Stylesheet => "css",
                HeadScript | LateScript | Module | Deferred => "js",
                Image => "gif",
                Download | Urgent => "bin",
            };
            (0..count).map(move |index| (kind, format!("{kind:?}{index}.{extension}"), length))
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Resource {
    Stylesheet,
    HeadScript,
    LateScript,
    Module,
    Deferred,
    Image,
    Download,
    Urgent,
}

impl Resource {
    fn blocks(self) -> Event {
        match self {
            Stylesheet | HeadScript => Event::FirstPaint,
            LateScript | Module | Deferred => Event::DomContentLoaded,
            Urgent => Event::Urgent,
            Image | Download => Event::Total,
        }
    }

    fn tag(self, name: &str) -> String {
        match self {
            Stylesheet => format!("<link rel=stylesheet href={name}>"),
            HeadScript | LateScript => format!("<script src={name}></script>"),
            Module => format!("<script type=module src={name}></script>"),
            Deferred => format!("<script defer src={name}></script>"),
            Image => format!("<p>Figure<p><img src={name} width=600 height=400>"),
            Download => format!("<script>download('{name}')</script>"),
            Urgent => format!("<script>urgent('{name}')</script>"),
        }
    }
}

/// Returns the start of every document. By itself, it only asks for the next URL.
pub(super) fn document_start() -> String {
    let script = include_str!("report.js");
    format!(
        "<!doctype html><meta charset=utf-8><link rel=icon href=data:,><script>{script}</script>"
    )
}

/// Writes each page to `page/NAME/index.html` below `root`.
pub(super) fn create(root: &Path) -> Result<(), Error> {
    for page in PAGES.iter().chain([&WARM_UP]) {
        let directory = root.join("page").join(page.name);
        fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
        fs::write(directory.join("index.html"), page.html()).map_err(Error::file(&directory))?;
        for (kind, name, length) in page.files() {
            let mut content = if kind == Image { GIF.to_vec() } else { Vec::new() };
            content.resize(length, b' ');
            fs::write(directory.join(name), content).map_err(Error::file(&directory))?;
        }
    }
    Ok(())
}
