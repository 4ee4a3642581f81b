//! Checks that `fields.txt` has one verdict for each field that a request or a plan can have. Its header has the format.

use prost::Message;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The messages that a coprocessor request carries as bytes.
const PLANS: [&str; 3] = ["tipb.DAGRequest", "tipb.AnalyzeReq", "tipb.ChecksumRequest"];
/// The directories with the code that serves requests.
const SERVERS: [&str; 9] = [
    "server",
    "shard",
    "mvcc",
    "coprocessor",
    "raftstore",
    "pd",
    "net",
    "backup/external-storage",
    "backup/backup-log",
];

/// The verdicts by message and field, or by service and method.
type Verdicts<'a> = BTreeMap<(&'a str, &'a str), &'a str>;

#[derive(Default)]
struct List<'a> {
    verdicts: Verdicts<'a>,
    /// The fields for which the list says what an unknown enum value does.
    enums: Verdicts<'a>,
}

fn read_list() -> String {
    // Not included, so that a change of the list compiles nothing.
    std::fs::read_to_string("fields.txt").expect("the list")
}

fn parse(text: &str) -> Result<List<'_>, String> {
    let mut list = List::default();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (head, reason) = line.split_once(": ").unwrap_or((line, ""));
        let words: Vec<_> = head.split(' ').collect();
        let (owner, verdict, names) = match &words[..] {
            [owner, verdict, names @ ..] if !names.is_empty() => (*owner, *verdict, names),
            _ => return Err(format!("a malformed line: {line}")),
        };
        match verdict {
            "honoured" | "unimplemented" => {}
            "stored" | "refused" | "harmless" | "own" | "unknown" if !reason.trim().is_empty() => {}
            _ => return Err(format!("no verdict with a reason: {line}")),
        }
        let verdicts = if verdict == "unknown" { &mut list.enums } else { &mut list.verdicts };
        if let Some(name) = names.iter().find(|name| verdicts.insert((owner, **name), verdict).is_some()) {
            return Err(format!("{owner} {name} has two verdicts"));
        }
    }
    Ok(list)
}

/// Returns what the list lacks, and what it has in excess.
fn faults(text: &str) -> Vec<String> {
    let List { mut verdicts, mut enums } = match parse(text) {
        Ok(list) => list,
        Err(fault) => return vec![fault],
    };
    let set = FileDescriptorSet::decode(proto::DESCRIPTOR_SET).expect("the build wrote it");
    let (mut messages, mut pending) = (BTreeMap::new(), PLANS.to_vec());
    for file in &set.file {
        collect(file.package(), &file.message_type, &mut messages);
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            let is_own = take(&mut verdicts, &name, "*", &["own"]).is_some();
            let served = service
                .method
                .iter()
                .filter(|method| !is_own && take(&mut verdicts, &name, method.name(), &["unimplemented"]).is_none());
            pending.extend(served.map(|method| &method.input_type()[1..]));
        }
    }

    let (mut faults, mut reached) = (Vec::new(), BTreeSet::new());
    while let Some(name) = pending.pop() {
        let Some(message) = messages.get(name).filter(|_| reached.insert(name)) else { continue };
        if message.options.as_ref().is_some_and(|options| options.map_entry()) {
            pending.extend(message.field.iter().filter_map(type_name));
            continue;
        }
        for field in &message.field {
            match take(&mut verdicts, name, field.name(), &["honoured", "stored", "refused", "harmless"]) {
                None => faults.push(format!("{name} {} has no verdict", field.name())),
                Some("honoured") if field.r#type() != Type::Enum => pending.extend(type_name(field)),
                Some("honoured") if take(&mut enums, name, field.name(), &["unknown"]).is_none() => {
                    faults.push(format!("{name} {} has no line for unknown values", field.name()));
                }
                Some(_) => {}
            }
        }
    }
    let surplus = verdicts.into_iter().chain(enums);
    faults
        .extend(surplus.map(|((owner, name), verdict)| format!("{owner} {name} is {verdict}, but needs no such line")));
    faults
}

/// Removes and returns the verdict on a field or method, if it is one of `kinds`.
fn take<'a>(verdicts: &mut Verdicts<'a>, owner: &str, name: &str, kinds: &[&str]) -> Option<&'a str> {
    let key = *verdicts.iter().find(|(key, verdict)| **key == (owner, name) && kinds.contains(verdict))?.0;
    verdicts.remove(&key)
}

fn type_name(field: &FieldDescriptorProto) -> Option<&str> {
    field.type_name().strip_prefix('.')
}

fn collect<'a>(scope: &str, messages: &'a [DescriptorProto], all: &mut BTreeMap<String, &'a DescriptorProto>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.insert(name, message);
    }
}

/// Makes a field's name equal to those of its Rust field, variant and constant.
fn normalize(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

/// Adds the identifiers of the Rust files under `path`, except those in tests and comments.
fn add_identifiers(path: &Path, identifiers: &mut BTreeSet<String>) {
    if path.file_stem().is_some_and(|name| ["tests", "examples", "benches"].iter().any(|other| name == *other)) {
        return;
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path).expect("a directory") {
            add_identifiers(&entry.expect("an entry").path(), identifiers);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = std::fs::read_to_string(path).expect("a source file");
        let lines = source.lines().take_while(|line| *line != "mod tests {");
        let code = lines.filter(|line| !line.trim_start().starts_with("//"));
        let words = code.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
        identifiers.extend(words.map(normalize));
    }
}

#[test]
fn every_field_of_a_request_has_one_verdict() {
    let faults = faults(&read_list());
    assert!(faults.is_empty(), "correct fields.txt: {faults:#?}");
}

#[test]
fn faults_of_the_list_are_found() {
    let list = read_list();
    let without = |start: &str| Vec::from_iter(list.lines().filter(|line| !line.starts_with(start))).join("\n");
    for (text, fault) in [
        (without("kvrpcpb.RawGetRequest "), "kvrpcpb.RawGetRequest cf has no verdict"),
        (without("tipb.TopN "), "tipb.TopN limit has no verdict"),
        (without("kvrpcpb.Mutation unknown "), "kvrpcpb.Mutation op has no line for unknown values"),
        (format!("{list}kvrpcpb.RawGetRequest harmless cf: why"), "kvrpcpb.RawGetRequest cf has two verdicts"),
        (format!("{list}kvrpcpb.RawGetRequest honoured none"), "kvrpcpb.RawGetRequest none is honoured, but"),
        (format!("{list}kvrpcpb.RawGetRequest harmless none"), "no verdict with a reason"),
    ] {
        let faults = faults(&text);
        assert!(faults.iter().any(|found| found.starts_with(fault)), "{fault}: {faults:#?}");
    }
}

/// This finds a field that nothing reads only if its name is rare. A name such as `limit` needs a review.
#[test]
fn the_servers_name_every_honoured_field() {
    let (list, mut identifiers) = (read_list(), BTreeSet::new());
    SERVERS.iter().for_each(|directory| add_identifiers(&Path::new("..").join(directory), &mut identifiers));
    let mut unnamed = parse(&list).expect("a valid list").verdicts;
    // `shallow` splits a batch by the numbers of its fields.
    unnamed.retain(|(message, _), _| *message != "tikvpb.BatchCommandsRequest");
    unnamed.retain(|(_, field), verdict| *verdict == "honoured" && !identifiers.contains(&normalize(field)));
    assert!(unnamed.is_empty(), "no server reads these fields: {unnamed:#?}");
}
