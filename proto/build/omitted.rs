//! Makes the decoder of each request and plan report the fields that it does not have.
//!
//! prost's derive skips such a field with `encoding::skip_field`, and lets a message choose the path of `prost`. Each
//! message gets a module that is `prost` except for that function, so a message without such fields costs nothing more.

use prost_types::{DescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

/// The messages that a coprocessor request carries as bytes.
const PLANS: [&str; 3] = ["tipb.DAGRequest", "tipb.AnalyzeReq", "tipb.ChecksumRequest"];

const ATTRIBUTE: &str = "#[prost(prost_path = ";

/// Returns the source of the modules, and makes the messages in `config` use them. `table` is `omitted-fields.txt`.
pub(crate) fn generate(
    descriptors: &FileDescriptorSet,
    table: &str,
    config: &mut prost_build::Config,
) -> Result<String, Box<dyn Error>> {
    let (mut rows, mut source) = (parse(table)?, String::new());
    for (name, message) in requests(descriptors) {
        let fields = rows.remove(name.as_str()).unwrap_or_default();
        if let Some((number, _)) = fields.iter().find(|(number, _)| message.field.iter().any(|f| f.number() == *number))
        {
            return Err(format!("omitted-fields.txt lists the field {number} of {name}, which is not omitted").into());
        }
        let (module, is_plan) = (name.replace('.', "_"), name.starts_with("tipb."));
        let fields: String = fields.into_iter().map(|(_, field)| field).collect();
        source += &format!("decoder!({module}, {name:?}, {is_plan}, [{fields}]);\n");
        // Without a leading dot, the path does not match nested messages too.
        config.message_attribute(&name, format!("{ATTRIBUTE}\"crate::omitted::decoders::{module}\")]"));
    }
    match rows.keys().next() {
        Some(name) => Err(format!("omitted-fields.txt lists {name}, which is part of no request").into()),
        None => Ok(source),
    }
}

/// Moves each of our attributes behind the derive that follows it, as Rust requires. prost-build puts them in front.
pub(crate) fn reorder_attributes(source: &str) -> Option<String> {
    let mut parts = source.split(ATTRIBUTE);
    let mut ordered = parts.next()?.to_owned();
    for part in parts {
        let (path, rest) = part.split_once(")]")?;
        let derive = rest.find("::prost::Message")?;
        let (before, after) = rest.split_at(derive + rest[derive..].find(")]")? + 2);
        ordered += &format!("{before}\n{ATTRIBUTE}{path})]{after}");
    }
    Some(ordered)
}

/// For each message, the numbers of its fields and their source.
type Rows<'a> = BTreeMap<&'a str, Vec<(i32, String)>>;

fn parse(table: &str) -> Result<Rows<'_>, Box<dyn Error>> {
    let mut rows = Rows::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let malformed = || format!("omitted-fields.txt has a malformed line: {line}");
        let (field, reason) = line.split_once(": ").ok_or_else(malformed)?;
        let (message, number, refusal) = match field.split(' ').collect::<Vec<_>>()[..] {
            [message, number, _, "harmless"] => (message, number, None),
            [message, number, name, "refused"] => {
                (message, number, Some(format!("the field {name} of {message} is refused: {reason}")))
            }
            _ => return Err(malformed().into()),
        };
        rows.entry(message).or_default().push((number.parse()?, format!("({number}, {refusal:?}),")));
    }
    Ok(rows)
}

/// Returns the messages that can be part of a request or of a plan, by their full names.
fn requests(descriptors: &FileDescriptorSet) -> BTreeMap<String, &DescriptorProto> {
    let mut messages = BTreeMap::new();
    for file in &descriptors.file {
        collect(file.package(), &file.message_type, &mut messages);
    }
    let methods = descriptors.file.iter().flat_map(|file| &file.service).flat_map(|service| &service.method);
    let mut pending: Vec<&str> = methods.map(|method| &method.input_type()[1..]).chain(PLANS).collect();
    let mut reached = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if let Some(message) = messages.get(name).filter(|_| reached.insert(name)) {
            pending.extend(message.field.iter().filter_map(|field| field.type_name().strip_prefix('.')));
        }
    }
    // The entry of a map has no struct.
    let is_map_entry = |message: &DescriptorProto| message.options.as_ref().is_some_and(|options| options.map_entry());
    messages.retain(|name, message| reached.contains(name.as_str()) && !is_map_entry(message));
    messages
}

fn collect<'a>(scope: &str, messages: &'a [DescriptorProto], all: &mut BTreeMap<String, &'a DescriptorProto>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.insert(name, message);
    }
}
