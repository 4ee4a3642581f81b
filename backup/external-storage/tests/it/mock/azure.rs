//! The requests of Azure Blob Storage.

use super::http::{Request, Response};
use super::{MARK, State};

pub(super) fn answer(state: &mut State, request: &Request) -> Response {
    let (path, mark_header) = (request.path(), format!("x-ms-meta-{MARK}"));
    let (key, mark) = (path.trim_start_matches("/bucket/"), request.header(&mark_header).unwrap_or_default());
    let done = |is_done: bool, refusal: u16| Response::new(if is_done { 201 } else { refusal }, "");
    match (request.method(), request.query("comp").as_deref()) {
        _ if request.header("x-ms-version").is_none() => Response::new(400, ""),
        ("PUT" | "DELETE", _) if state.retains(key) => Response::new(409, "<Code>BlobImmutableDueToPolicy</Code>"),
        ("GET", Some("list")) => list(state, request),
        ("GET" | "HEAD", None) => state.read(key, request, &mark_header),
        ("PUT", None) => {
            done(state.write(key, request.body.clone(), mark, request.header("if-none-match").is_none()), 409)
        }
        ("PUT", Some("block")) => {
            let id = request.query("blockid").expect("an ID");
            state.upload.get_or_insert_default().parts.insert(id, request.body.clone());
            Response::new(201, "")
        }
        ("PUT", Some("blocklist")) => {
            let (blocks, list) =
                (state.upload.take().unwrap_or_default().parts, String::from_utf8_lossy(&request.body));
            let ids = list.split("<Uncommitted>").skip(1).filter_map(|rest| rest.split('<').next());
            let parts: Option<Vec<&[u8]>> = ids.map(|id| blocks.get(id).map(Vec::as_slice)).collect();
            done(parts.is_some_and(|parts| state.write(key, parts.concat(), mark, true)), 400)
        }
        ("DELETE", None) => done(state.objects.remove(key).is_some(), 404),
        _ => Response::new(400, ""),
    }
}

fn list(state: &State, request: &Request) -> Response {
    let (objects, next) = state.page(request.query("prefix"), request.query("marker").or(request.query("startFrom")));
    let rest = "<Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified><Content-Type>a/b</Content-Type>";
    let entry = |(key, size)| {
        format!("<Blob><Name>{key}</Name><Properties><Content-Length>{size}</Content-Length>{rest}</Properties></Blob>")
    };
    let (blobs, next) = (String::from_iter(objects.into_iter().map(entry)), next.unwrap_or_default());
    Response::new(200, format!("<Results><Blobs>{blobs}</Blobs><NextMarker>{next}</NextMarker></Results>"))
}
