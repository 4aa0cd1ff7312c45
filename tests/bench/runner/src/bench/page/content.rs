//! The pages, and the bytes that each of their events has to wait for.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::link::{Link, Protocol};
use Resource::{
    ApiCall, Deferred, Download, HeadScript, Image, LateScript, LazyImage, LongFetch, LongVideo,
    Module, Stylesheet, Urgent,
};
use xtask::error::Error;

pub(super) const PAGES: [Page; 7] = [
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
    Page {
        name: "fetch",
        resources: &[(LongFetch, 1, 30_000_000), (LazyImage, 3, 20_000), (ApiCall, 1, 20_000)],
    },
    Page {
        name: "video",
        resources: &[(LongVideo, 1, 30_000_000), (LazyImage, 3, 20_000), (ApiCall, 1, 20_000)],
    },
    DOWNLOAD,
    HINTS,
];

/// Its upstream announces the resources that block the first paint.
pub(super) const HINTS: Page = Page {
    name: "hints",
    resources: &[(Stylesheet, 1, 50_000), (HeadScript, 1, 30_000), (Image, 2, 30_000)],
};

pub(super) const DOWNLOAD: Page = Page { name: "download", resources: &[(Download, 1, 2_000_000)] };

const URGENT: Page =
    Page { name: "urgent", resources: &[(Download, 30, 200_000), (Urgent, 1, 100_000)] };

pub(super) const WARM_UP: Page =
    Page { name: "warm-up", resources: &[(Stylesheet, 1, 100), (Module, 1, 100), (Image, 1, 100)] };

/// A GIF of one pixel. Browsers ignore the padding after it.
const GIF: &[u8] = b"GIF89a\x01\0\x01\0\x80\0\0\0\0\0\0\0\0,\0\0\0\0\x01\0\x01\0\0\x02\x02D\x01\0;";

/// The header of a WAV file of unknown length, with 192 kHz, two channels and 16 bits. It needs no
/// encoder, and its 6 Mbit/s keep a `<video>` element loading.
const WAV: &[u8] = b"RIFF\xff\xff\xff\x7fWAVEfmt \x10\0\0\0\x01\0\x02\0\0\xee\x02\0\0\xb8\x0b\0\
    \x04\0\x10\0data\0\xff\xff\x7f";

/// The time of each event, in milliseconds.
pub(super) type Times = BTreeMap<Event, f64>;

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Event {
    FirstPaint,
    DomContentLoaded,
    Urgent,
    /// The images and the API call that start during a long response.
    Lazy,
    Total,
}

impl Event {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::FirstPaint => "first paint",
            Self::DomContentLoaded => "DOMContentLoaded",
            Self::Urgent => "urgent fetch",
            Self::Lazy => "images and API call",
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
        let is_needed = |kind: Resource| kind.blocks().is_some_and(|it| it <= event);
        let needed = self.resources.iter().filter(|(kind, ..)| is_needed(*kind));
        needed.map(|(_, count, length)| count * length).sum()
    }

    /// Whether it measures requests that start while others fill the link.
    pub(super) fn has_late_requests(&self) -> bool {
        self.resources.iter().any(|(kind, ..)| matches!(kind, Urgent | LazyImage | ApiCall))
    }

    /// Returns the time of each event if the link carried only the bytes that it needs.
    pub(super) fn limits(&self, link: &Link, protocol: &Protocol) -> Times {
        let limit = |event| match (event, self.bytes_until(event) as f64) {
            (Event::Urgent | Event::Lazy, bytes) => link.time(1.0, bytes),
            (_, bytes) => link.cold_time(protocol, self.html().len() as f64, bytes),
        };
        let events = self.resources.iter().filter_map(|(kind, ..)| kind.blocks());
        events.map(|event| (event, limit(event).round())).collect()
    }

    /// Returns the path in the URL of one of its files.
    pub(super) fn path(&self, file: &str) -> String {
        format!("/page/{}/{file}", self.name)
    }

    /// Returns the `Link` header that preloads what the first paint needs.
    pub(super) fn preloads(&self) -> String {
        let mut links = Vec::new();
        for (kind, name, _) in self.files() {
            let destination = match kind {
                Stylesheet => "style",
                HeadScript => "script",
                _ => continue,
            };
            links.push(format!("<{}>; rel=preload; as={destination}", self.path(&name)));
        }
        links.join(", ")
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
                Image | LazyImage => "gif",
                Download | Urgent | LongFetch | ApiCall => "bin",
                LongVideo => "wav",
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
    LongFetch,
    LongVideo,
    LazyImage,
    ApiCall,
}

impl Resource {
    /// Returns the first event that waits for it. The page is left before a long response ends.
    fn blocks(self) -> Option<Event> {
        match self {
            Stylesheet | HeadScript => Some(Event::FirstPaint),
            LateScript | Module | Deferred => Some(Event::DomContentLoaded),
            Urgent => Some(Event::Urgent),
            LazyImage | ApiCall => Some(Event::Lazy),
            Image | Download => Some(Event::Total),
            LongFetch | LongVideo => None,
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
            LongFetch => format!("<script>read('{name}')</script>"),
            LongVideo => format!("<video src={name} preload=auto autoplay muted></video>"),
            LazyImage => format!("<script>lazy(image, '{name}')</script>"),
            ApiCall => format!("<script>lazy(read, '{name}')</script>"),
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
            let mut content = match kind {
                Image | LazyImage => GIF.to_vec(),
                LongVideo => WAV.to_vec(),
                _ => Vec::new(),
            };
            content.resize(length, b' ');
            fs::write(directory.join(name), content).map_err(Error::file(&directory))?;
        }
    }
    Ok(())
}
