//! The requests of S3 and STS.

use std::time::Duration;

use super::http::{Request, Response};
use super::{MARK, State, Upload};

pub(super) fn answer(state: &mut State, request: &Request) -> Response {
    let (path, mark_header) = (request.path(), format!("x-amz-meta-{MARK}"));
    let (key, mark) = (path.trim_start_matches("/bucket/"), request.header(&mark_header).unwrap_or_default());
    let done = |is_done: bool, refusal: u16, body: &str| Response::new(if is_done { 200 } else { refusal }, body);
    match (request.method(), request.query("uploadId").is_some()) {
        ("PUT", _) if state.quirks.has_retention && request.header("x-amz-checksum-sha256").is_none() => {
            Response::new(400, "<Code>InvalidRequest</Code>")
        }
        ("PUT", _) if let Some(status) = request.header("if-none-match").and(state.quirks.refuses_conditions) => {
            Response::new(status, "<Code>NotImplemented</Code>")
        }
        ("GET", _) if request.query("list-type").is_some() => list(state, request),
        ("GET" | "HEAD", _) => state.read(key, request, &mark_header),
        ("POST", false) if request.query("uploads").is_some() => {
            state.upload = Some(Upload { key: key.into(), mark: mark.into(), ..Upload::default() });
            Response::new(200, "<Result><UploadId>7</UploadId></Result>")
        }
        ("POST", true) => done(state.complete(), 404, "<Result><ETag>1</ETag></Result>"),
        ("PUT", true) => {
            let number = request.query("partNumber").expect("a number");
            state.upload.as_mut().expect("an open upload").parts.insert(number, request.body.clone());
            Response::new(200, "")
        }
        ("PUT", false) => {
            done(state.write(key, request.body.clone(), mark, request.header("if-none-match").is_none()), 412, "")
        }
        ("DELETE", true) => done(state.upload.take().is_some(), 404, ""),
        ("DELETE", false) => done(state.objects.remove(key).is_some(), 204, ""),
        _ => Response::new(400, ""),
    }
}

fn list(state: &State, request: &Request) -> Response {
    let first = request.query("continuation-token").or(request.query("start-after").map(|after| after + "\0"));
    let (objects, next) = state.page(request.query("prefix"), first);
    let modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
    let entry = |(key, size)| format!("<Contents><Key>{key}</Key><Size>{size}</Size>{modified}</Contents>");
    let next = next.map(|key| format!("<NextContinuationToken>{key}</NextContinuationToken>")).unwrap_or_default();
    Response::new(200, format!("<Result>{}{next}</Result>", String::from_iter(objects.into_iter().map(entry))))
}

pub(super) fn role(request: &Request, token: &str, lifetime: Duration) -> Response {
    if !request.body.ends_with(b"RoleArn=arn%3Ar&DurationSeconds=3600&ExternalId=e") {
        return Response::new(400, "");
    }
    let keys = "<AccessKeyId>role-key</AccessKeyId><SecretAccessKey>s</SecretAccessKey>";
    let session =
        format!("<SessionToken>{token}</SessionToken><Expiration>{}</Expiration>", jiff::Timestamp::now() + lifetime);
    Response::new(
        200,
        format!("<R><AssumeRoleResult><Credentials>{keys}{session}</Credentials></AssumeRoleResult></R>"),
    )
}
