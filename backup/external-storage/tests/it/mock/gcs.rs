//! The requests of the JSON API of Google Cloud Storage.

use serde_json::{Value, json};

use super::http::{Request, Response};
use super::{MARK, State, Upload};

/// A request adds at most this much to an upload, so a client must read how much was kept.
const KEPT_BYTES_MAX: usize = 6 << 20;

pub(super) fn answer(state: &mut State, request: &Request) -> Response {
    let path = request.path();
    let key = path.strip_prefix("/storage/v1/b/bucket/o/");
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let done = |is_done: bool, refusal: u16| Response::new(if is_done { 200 } else { refusal }, "{}");
    match (request.method(), key, request.query("uploadType").as_deref()) {
        _ if request.header("authorization").is_none() => Response::new(401, ""),
        ("GET", None, _) => {
            let (objects, next) =
                state.page(request.query("prefix"), request.query("pageToken").or(request.query("startOffset")));
            let items =
                Vec::from_iter(objects.iter().map(|(key, size)| json!({ "name": key, "size": size.to_string() })));
            Response::json(200, json!({ "items": items, "nextPageToken": next }))
        }
        ("GET", Some(key), _) => match state.objects.get(key) {
            Some(object) if request.query("alt").is_none() => {
                Response::json(200, json!({ "size": object.data.len().to_string(), "metadata": { MARK: object.mark } }))
            }
            _ => state.read(key, request, "x-mark").with("x-goog-generation", &state.objects.len().to_string()),
        },
        ("DELETE", Some(key), _) if state.retains(key) => retained(),
        ("DELETE", Some(key), _) => done(state.objects.remove(key).is_some(), 404),
        ("POST", None, Some("multipart")) => {
            let lines: Vec<_> = request.body.splitn(8, |byte| *byte == b'\n').collect();
            let metadata: Value = serde_json::from_slice(lines[3]).expect("metadata");
            let data = lines[7][..lines[7].len() - lines[0].len() - "\r\n--\n".len()].to_vec();
            state.requests.last_mut().expect("this request").push_str(&metadata.to_string().to_lowercase());
            if state.retains(&text(&metadata["name"])) {
                return retained();
            }
            let may_replace = request.query("ifGenerationMatch").is_none();
            done(state.write(&text(&metadata["name"]), data, &text(&metadata["metadata"][MARK]), may_replace), 412)
        }
        ("POST", None, Some("resumable")) => {
            let metadata = request.json();
            state.requests.last_mut().expect("this request").push_str(&metadata.to_string().to_lowercase());
            if state.retains(&text(&metadata["name"])) {
                return retained();
            }
            state.upload = Some(Upload {
                key: text(&metadata["name"]),
                mark: text(&metadata["metadata"][MARK]),
                ..Upload::default()
            });
            Response::new(200, "").with("location", "http://127.0.0.1:0/upload?upload_id=7")
        }
        ("PUT", None, _) if state.upload.is_some() => append(state, request),
        ("DELETE", None, _) => Response::new(state.upload.take().map_or(404, |_| 499), ""),
        _ => Response::new(404, ""),
    }
}

fn retained() -> Response {
    Response::json(403, json!({ "error": { "errors": [{ "reason": "retentionPolicyNotMet" }] } }))
}

fn append(state: &mut State, request: &Request) -> Response {
    let range = request.header("content-range").and_then(|range| range.strip_prefix("bytes ")).expect("a range");
    let numbers: Vec<Option<usize>> = range.split(['-', '/']).map(|number| number.parse().ok()).collect();
    let stored = state.upload.as_mut().expect("an open upload").parts.entry(String::new()).or_default();
    if stored.is_empty() && state.quirks.dropped_parts > 0 {
        state.quirks.dropped_parts -= 1;
        return Response::new(308, "");
    }
    let new = &request.body[stored.len() - numbers[0].expect("a start")..];
    stored.extend_from_slice(&new[..new.len().min(KEPT_BYTES_MAX)]);
    if numbers[2] != Some(stored.len()) {
        return Response::new(308, "").with("range", &format!("bytes=0-{}", stored.len() - 1));
    }
    state.complete();
    Response::new(200, "{}")
}
