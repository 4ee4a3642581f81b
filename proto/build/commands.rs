//! Generates `shallow::tag`, the tags and names of batch commands, from the `oneof` in `BatchCommandsRequest`.

use prost_types::{DescriptorProto, FileDescriptorSet};
use std::fmt::Write;

/// Returns the module's source, or `None` if `BatchCommandsRequest.Request` is missing.
pub(crate) fn generate(descriptors: &FileDescriptorSet) -> Option<String> {
    let file = descriptors.file.iter().find(|file| file.package() == "tikvpb")?;
    let request = named(&named(&file.message_type, "BatchCommandsRequest")?.nested_type, "Request")?;

    let (mut constants, mut names) = (String::new(), String::new());
    for field in &request.field {
        let (name, number) = (field.name(), field.number());
        writeln!(constants, "/// `{name}`.\npub const {}: u32 = {number};", constant(name)).ok()?;
        writeln!(names, "{number} => Some(\"{name}\"),").ok()?;
    }
    Some(format!(
        "{constants}\n\
         /// Returns the protocol's name for a command tag, or `None` if the tag is unknown.\n\
         pub fn name(tag: u32) -> Option<&'static str> {{\nmatch tag {{\n{names}_ => None,\n}}\n}}\n"
    ))
}

fn named<'a>(messages: &'a [DescriptorProto], name: &str) -> Option<&'a DescriptorProto> {
    messages.iter().find(|message| message.name() == name)
}

/// Converts `RawBatchGet` to `RAW_BATCH_GET`.
pub(crate) fn constant(name: &str) -> String {
    let mut constant = String::new();
    for (at, character) in name.char_indices() {
        if at > 0 && character.is_ascii_uppercase() {
            constant.push('_');
        }
        constant.push(character.to_ascii_uppercase());
    }
    constant
}
