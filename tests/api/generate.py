#!/usr/bin/env python3
"""Generates tests/released/crates/CRATE.rs from the sources of released revisions.

Usage: tests/api/generate.py REVISION...     (all releases, the oldest first; needs Python 3.11)

The output uses every public path, function, field, variant and common trait of each release. A
literal without `..` and a match without `_` are generated only for types that are identical in all
releases. A type that this script cannot resolve becomes `_`, and generic functions are left to
tests/released/by_hand.rs.
"""

import io
import re
import subprocess
import sys
import tarfile
import textwrap
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent

# Types that are now `#[non_exhaustive]`, as the changelog says.
NOW_NON_EXHAUSTIVE = {
    "keycore_link::Answer", "keycore_link::FromEngine", "keycore_link::FromLink",
    "keycore_wire::Reply",
}
# Items that no code can use in all releases, as the changelog says. The latest form is checked.
CHANGED = {
    ("hsm_proxy", "ChainError", "NotPem"), ("keycore_client", "TlsError", "NotPem"),
}
TRAITS = {
    "Clone", "Copy", "Debug", "Default", "Display", "Eq", "Error", "FromStr", "Hash", "Ord",
    "PartialEq",
}
PRELUDE = set(
    "bool char str u8 u16 u32 u64 u128 usize i8 i16 i32 i64 f32 f64 mut dyn Box Fn FnMut Option "
    "Result Send String Sync Vec".split()
)
TOKEN = re.compile(
    r"""//[^\n]*|/\*.*?\*/|b?r(\#*)".*?"\1|[bc]?"(?:\\.|[^"\\])*"|b?'(?:\\.[^']*|[^'\\])'"""
    r"""|'\w+|\w+|::|->|=>|\S""",
    re.S,
)
CLOSING = {"(": ")", "[": "]", "{": "}"}


class Group(list):
    """The tokens between a pair of brackets."""

    def __init__(self, bracket, tokens=()):
        super().__init__(tokens)
        self.bracket = bracket


def is_group(token, bracket):
    return isinstance(token, Group) and token.bracket == bracket


def tokenize(source):
    stack = [Group("")]
    for match in TOKEN.finditer(source):
        token = match.group(0)
        if token in CLOSING:
            stack[-1].append(Group(token))
            stack.append(stack[-1][-1])
        elif token in CLOSING.values():
            stack.pop()
        elif not token.startswith(("//", "/*")):
            stack[-1].append(token)
    return stack[0]


def text(tokens):
    words = (t if isinstance(t, str) else t.bracket + text(t) + CLOSING[t.bracket] for t in tokens)
    return re.sub(r" ?(::|<) ?| ([,;>])|(&) ", lambda m: m[m.lastindex], " ".join(words))


def split(tokens, separator=","):
    """Splits at separators outside of angle brackets."""
    parts, depth = [[]], 0
    for token in tokens:
        depth += (token == "<") - (token == ">")
        if token == separator and depth == 0:
            parts.append([])
        else:
            parts[-1].append(token)
    return [part for part in parts if part]


def strip_prefix(tokens):
    """Returns the attributes of a declaration, whether it is `pub`, and the other tokens."""
    attributes = []
    while tokens[0] == "#":
        at = 2 if tokens[1] == "!" else 1
        attributes.append(text(tokens[at]).replace(" ", ""))
        tokens = tokens[at + 1:]
    if tokens[0] != "pub":
        return attributes, False, tokens
    if is_group(tokens[1], "("):
        return attributes, False, tokens[2:]
    return attributes, True, tokens[1:]


def declarations(tokens):
    """Yields the declarations of a module or an `impl` that exist on Linux outside of tests."""
    pending = []
    for token in tokens:
        pending.append(token)
        if token != ";" and not is_group(token, "{"):
            continue
        attributes, public, rest = strip_prefix(pending)
        if rest[:2] == ["const", "fn"]:
            rest = rest[1:]
        if token != ";" and rest[0] in ("use", "static", "type", "const"):
            continue
        pending = []
        if not any(re.match(r"cfg\((all\(|any\()?(test|windows|not\(unix)", a) for a in attributes):
            yield attributes, public, rest


def imports(tokens, prefix=()):
    for entry in split(tokens):
        alias = entry[-1] if "as" in entry else None
        entry = entry[:-2] if alias else entry
        path = prefix + tuple(t for t in entry if isinstance(t, str) and t != "::")
        if isinstance(entry[-1], Group):
            yield from imports(entry[-1], path)
        else:
            path = path[:-1] if path[-1] == "self" else path
            yield alias or path[-1], path


def fields(group, in_enum=False):
    """Maps the names of fields to their types, or to None if they are private."""
    found = {}
    for index, tokens in enumerate(split(group)):
        _, public, tokens = strip_prefix(tokens)
        name, kind = (tokens[0], tokens[2:]) if group.bracket == "{" else (str(index), tokens)
        found[name] = kind if public or in_enum else None
    return found


@dataclass(eq=False)
class Item:
    kind: str
    module: tuple
    public: bool = True
    attributes: list = field(default_factory=list)
    tokens: list = field(default_factory=list)
    variants: dict = field(default_factory=dict)
    traits: set = field(default_factory=set)
    members: list = field(default_factory=list)

    def is_generic(self):
        """Whether it has type parameters."""
        if self.tokens[2:3] != ["<"]:
            return False
        parameters = self.tokens[3:self.tokens.index(">")]
        return any(not part[0].startswith("'") for part in split(parameters))


class Crate:
    """The public items of one crate in one release."""

    def __init__(self, name, files, directory, checked):
        self.name, self.files, self.checked = name, files, checked
        self.items, self.uses, self.impls = {}, {}, []
        self.read((), tokenize(files[f"{directory}/lib.rs"]), directory)
        for module, tokens in self.impls:
            self.attach(module, tokens)
        self.exports = dict(self.exported((), ""))
        self.paths = {item: path for path, item in self.exports.items() if item}

    def read(self, module, tokens, directory):
        items = self.items[module] = {}
        self.uses[module] = []
        for attributes, public, tokens in declarations(tokens):
            if tokens[:2] == ["http_settings", "!"]:
                attributes, public, tokens = self.expand_settings(module, tokens[2])
            kind, name = tokens[1:3] if tokens[0] == "async" else tokens[:2]
            if kind == "mod":
                items[name] = Item(kind, module + (name,), public)
                source = self.files.get(f"{directory}/{name}.rs", "")
                body = tokenize(source) if tokens[2] == ";" else tokens[2]
                self.read(module + (name,), body, f"{directory}/{name}")
            elif kind == "use":
                self.uses[module] += [(public, *entry) for entry in imports(tokens[1:-1])]
            elif kind == "impl":
                self.impls.append((module, tokens))
            elif kind in ("struct", "enum", "trait", "fn", "const", "static", "type"):
                item = items[name] = Item(kind, module, public, attributes, tokens)
                derives = " ".join(a for a in attributes if a.startswith("derive"))
                item.traits = set(re.findall(r"\w+", derives))
                for variant in split(tokens[-1]) if kind == "enum" else ():
                    _, _, (label, *rest) = strip_prefix(variant)
                    has_fields = rest and isinstance(rest[0], Group)
                    item.variants[label] = fields(rest[0], True) if has_fields else {}
            elif name == "!" and kind in ("operations", "replies", "codes", "hashes"):
                self.read_table(module, kind, tokens[2])

    def read_table(self, module, macro, rows):
        """Reads the enums that the macros of keycore-wire declare."""
        name = {"operations": "Request", "replies": "Reply", "codes": "RefusalCode"}.get(macro)
        item = Item("enum", module, attributes=["non_exhaustive"] if name else [])
        self.items[module][name or "Hash"] = item
        for row in re.split(";", text(rows))[:-1]:
            words = re.findall(r"\b[A-Z]\w+", row)
            label = next(word for word in words if word not in ("Safe", "Unsafe"))
            item.variants[label] = {"0": ["_"]} if name in ("Request", "Reply") else {}

    def expand_settings(self, module, arguments):
        """Returns the struct that `http_settings!` declares. Only a site's rows are public."""
        attributes, public, tokens = strip_prefix(arguments[2:])
        if arguments[0] == "site_struct":
            source = tokenize(self.files["proxy/src/config/http_settings.rs"])
            prelude = source[source.index("prelude") + 1]
            for _, _, use in declarations(prelude):
                self.uses[module] += [(False, *entry) for entry in imports(use[1:-1])]
            _, _, body, _ = source[source.index("http_settings") + 1]
            for row in split(body[-1][1:], ";"):
                name, _, _, *types = strip_prefix(row)[2]
                tokens[-1] += ["pub", name, ":", *types[:types.index("=>")], ","]
        return attributes, public, tokens

    def attach(self, module, tokens):
        head = tokens[1:-1]
        if head[0] == "<":
            head = head[head.index(">") + 1:]
        trait = head[:head.index("for")] if "for" in head else None
        target = head[len(trait) + 1:] if trait else head
        item = isinstance(target[0], str) and self.find(module, target[0])
        if item and trait:
            item.traits.add(text(trait).split("::")[-1])
        elif item:
            body = declarations(tokens[-1])
            item.members += [(module, member) for _, public, member in body if public]

    def module_at(self, module, path):
        for name in path:
            if name in ("crate", "super", "self"):
                module = {"crate": (), "super": module[:-1], "self": module}[name]
            elif (item := self.find(module, name)) and item.kind == "mod":
                module = item.module
            else:
                return None
        return module

    def find(self, module, name, seen=(), is_export=False):
        item = self.items[module].get(name)
        # A private module may have the name of a function that it exports.
        is_hidden = is_export and item and item.kind == "mod" and not item.public
        if (item and not is_hidden) or (module, name) in seen:
            return item
        for _, alias, path in self.uses[module]:
            if alias in (name, "*") and (is_hidden or path[0] != name):
                source = self.module_at(module, path[:-1])
                wanted = name if alias == "*" else path[-1]
                if source is not None:
                    if item := self.find(source, wanted, (*seen, (module, name)), is_export):
                        return item
        return None

    def exported(self, module, prefix):
        """Yields public paths with their items; None for those of macros and other crates."""
        entries = [(name, item) for name, item in self.items[module].items() if item.public]
        for public, alias, path in self.uses[module]:
            source = self.module_at(module, path[:-1]) if public else None
            if public and alias == "*":
                yield from self.exported(source, prefix)
            elif public:
                item = None if source is None else self.find(source, path[-1], is_export=True)
                entries.append((alias, item))
        for name, item in entries:
            if item and item.kind == "mod":
                yield from self.exported(item.module, f"{prefix}{name}::")
            else:
                yield prefix + name, item

    def resolve(self, module, path, own):
        """Returns how a consumer writes a path in a type."""
        first, *rest = path
        if first == "Self" and not rest:
            return own
        if item := self.find(module, first):
            if rest:
                raise KeyError(path)
            return self.paths[item]
        imported = next((p for _, alias, p in self.uses[module] if alias == first), None)
        if imported is None and not rest and (first in PRELUDE or first.isdigit() or first == "_"):
            return first
        path = (*(imported or (first,)), *rest)
        if path[0] in ("std", "core", *self.checked):
            return "::".join(path)
        if self.module_at(module, path[:-1]) is not None and path[-1] in self.exports:
            return path[-1]
        raise KeyError(path)

    def type_of(self, module, tokens, own=None):
        written = re.sub(r"'(?!static)\w+", "'_", text(tokens)).replace("&'_ ", "&")
        if re.search(r"\bimpl\b|\bfor\b|=", written):
            return "_"
        try:
            resolve = lambda match: self.resolve(module, match[0].split("::"), own)
            return re.sub(r"(?<!['\w])\w+(::\w+)*", resolve, written)
        except KeyError:
            return "_"

    def call(self, module, path, tokens, own=None):
        """Returns the statement that uses a function or a constant."""
        if tokens[0] == "const":
            return f"let _: {self.type_of(module, tokens[3:tokens.index('=')], own)} = {path};"
        is_async = tokens[0] == "async"
        tokens = tokens[is_async:]
        if tokens[0] != "fn" or Item("fn", module, tokens=tokens).is_generic():
            return None
        at = next(at for at, token in enumerate(tokens) if is_group(token, "("))
        arguments = []
        for argument in split(tokens[at]):
            argument = strip_prefix(argument)[2]
            if ":" in argument:
                kind = argument[argument.index(":") + 1:]
            else:
                kind = argument[:-1] + ["Self"] if argument[0] == "&" else ["Self"]
            if kind[:3] == ["impl", "Into", "<"] and self.type_of(module, kind[3:-1], own) != "_":
                kind = kind[3:-1]
            if "impl" in re.findall(r"\w+", text(kind)):
                return None
            arguments.append(self.type_of(module, kind, own))
        result = tokens[at + 2:-1] or [Group("(")]
        result = "_" if is_async else self.type_of(module, result, own)
        return f"call!({path}({', '.join(arguments)}) -> {result});"

    def uses_of(self, path, item):
        """Yields (key, statement, shape). A statement with a shape is valid for that shape only."""
        def listed(found):
            inner = ", ".join(f"{n}: {self.type_of(item.module, t, path)}" for n, t in found if t)
            return f"{{ {inner} }}" if inner else "{}"

        if item.kind in ("fn", "const"):
            yield "", self.call(item.module, path, item.tokens), None
        if item.kind not in ("struct", "enum") or item.is_generic():
            return
        is_open = "non_exhaustive" in item.attributes
        is_open |= f"{self.name}::{path}" in NOW_NON_EXHAUSTIVE
        if traits := sorted(item.traits & TRAITS):
            yield "impl", f"implements!({path}: {', '.join(traits)});", None
        groups = [token for token in item.tokens if isinstance(token, Group)]
        if item.kind == "struct":
            found = fields(groups[-1]) if groups else {}
            body = f"{path} {listed(found.items())}"
            if is_open or None in found.values():
                yield "", f"fields!({body});" if any(found.values()) else None, None
            else:
                yield "", f"literal!({body});", (list(found), f"update!({body});")
        for label, found in item.variants.items():
            statement = f"literal!({path}::{label} {listed(found.items())});"
            yield label, statement, None
        if item.variants and not is_open:
            statement = f"exhaustive!({path}: {', '.join(item.variants)});"
            yield "", statement, (list(item.variants), None)
        for module, tokens in item.members:
            name = tokens[2 if tokens[0] in ("async", "unsafe") else 1]
            yield name, self.call(module, f"{path}::{name}", tokens, path), None


def release(revision, checked):
    archive = subprocess.check_output(["git", "archive", revision], cwd=HERE.parent.parent)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        names = [name for name in tar.getnames() if name.endswith((".rs", "Cargo.toml"))]
        files = {name: tar.extractfile(name).read().decode() for name in names}
    # hsm-proxy exports its settings from hsm-proxy-config: read them as its own module.
    if "proxy/config/Cargo.toml" in files:
        files["proxy/src/lib.rs"] += "mod config;"
        for name in [name for name in files if name.startswith("proxy/config/src/config")]:
            source = re.sub(r"#\[doc\(hidden\)\]\s*pub ", "", files[name])
            files[name.replace("config/", "", 1)] = source
    for directory in tomllib.loads(files["Cargo.toml"])["workspace"]["members"]:
        name = tomllib.loads(files[f"{directory}/Cargo.toml"])["package"]["name"].replace("-", "_")
        if name in checked and f"{directory}/src/lib.rs" in files:
            yield Crate(name, files, f"{directory}/src", checked)


def wrap(line, indent=""):
    options = dict(break_long_words=False, break_on_hyphens=False, initial_indent=indent)
    return textwrap.fill(line, 100, subsequent_indent=indent + "    ", **options)


def generate(name, releases, revisions):
    paths = sorted({path for crate in releases for path in crate.exports})
    uses = {}
    for crate in releases:
        for path, item in sorted(crate.exports.items()):
            for key, statement, shape in crate.uses_of(path, item) if item else ():
                uses.setdefault((path, key), []).append((statement, shape))
    lines = []
    for (path, key), versions in sorted(uses.items(), key=lambda entry: entry[0][0]):
        shapes = [shape for _, shape in versions if shape]
        has_changed = any(shape[0] != shapes[0][0] for shape in shapes)
        if (name, path, key) in CHANGED:
            versions = versions[-1:]
        statements = [shape[1] if has_changed and shape else use for use, shape in versions]
        lines += [wrap(use, "    ") for use in dict.fromkeys(statements) if use]
    modules = sorted({path.split("::")[0] for path in paths if "::" in path})
    top = [path for path in paths if "::" not in path]
    nested = [f"{path} as _" for path in paths if "::" in path]
    return "\n".join([
        "//! Generated by `tests/api/generate.py` from these revisions. Do not edit.",
        f"//! {' '.join(revisions)}\n",
        wrap(f"use {name}::{{{', '.join(modules + top + nested)}}};"),
        "\nfn consumer() {", *lines, "}\n",
    ])


def main():
    revisions = sys.argv[1:] or sys.exit(__doc__)
    manifest = tomllib.loads((HERE / "Cargo.toml").read_text())
    names = [name.replace("-", "_") for name in manifest["dev-dependencies"]]
    prefixes = ("handshake_", "hsm_", "keycore_", "tcp_")
    checked = [name for name in names if name.startswith(prefixes)]
    crates = [crate for revision in revisions for crate in release(revision, checked)]
    for name in checked:
        source = generate(name, [crate for crate in crates if crate.name == name], revisions)
        (HERE / "tests/released/crates" / f"{name}.rs").write_text(source)


if __name__ == "__main__":
    main()
