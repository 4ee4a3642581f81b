//! A minimal S3 server on loopback that records its requests and can fail them. It checks no signatures.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) const KEY: &str = "key-id-of-the-test";
pub(crate) const SECRET: &str = "secret+of/the-test";
pub(crate) const TOKEN: &str = "token-of-the-test";

#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// The parts so far of the one open upload.
    pub(crate) upload: Option<Vec<u8>>,
    /// The heads of all requests, in lower case.
    pub(crate) requests: Vec<String>,
    /// Requests whose head has this text get this status, and a body that quotes the head.
    pub(crate) failure: Option<(&'static str, u16)>,
    /// Bodies of responses end after this many bytes.
    pub(crate) cut_after: Option<usize>,
}

pub(crate) struct MockS3 {
    port: u16,
    state: Arc<Mutex<State>>,
}

impl MockS3 {
    pub(crate) fn start() -> MockS3 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let mock = MockS3 { port: listener.local_addr().expect("an address").port(), state: Arc::default() };
        let state = mock.state.clone();
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve(&stream, &state))));
        mock
    }

    pub(crate) fn url(&self, parameters: &str) -> String {
        let keys = format!("access-key={KEY}&secret-access-key={SECRET}&session-token={TOKEN}");
        format!("s3://bucket/prefix?endpoint=http://127.0.0.1:{}&{keys}&{parameters}", self.port)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }
}

/// Serves one request.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let mut state = state.lock().expect("no panic");
    state.requests.push(head.clone());
    let (status, body) = match state.failure {
        Some((text, status)) if head.contains(text) => (status, format!("<Code>Refused</Code>{head}").into()),
        _ => state.answer(&head, body),
    };
    let headers = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close";
    write!(stream, "HTTP/1.1 {status} \r\ncontent-length: {}\r\n{headers}\r\n\r\n", body.len())?;
    let sent = if head.starts_with("head") { 0 } else { state.cut_after.unwrap_or(usize::MAX) };
    stream.write_all(&body[..sent.min(body.len())])
}

impl State {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        let mut words = head.split(' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.trim_start_matches("/bucket/").to_owned();
        match (method, query.contains("uploadid")) {
            ("get", _) if query.contains("list-type") => return (200, self.list().into()),
            ("get" | "head", _) => return self.objects.get(&key).map_or((404, Vec::new()), |data| (200, data.clone())),
            ("post", _) if path == "/" && body.ends_with(b"RoleArn=arn%3Ar&DurationSeconds=3600&ExternalId=e") => {
                let keys = "<AccessKeyId>role-key</AccessKeyId><SecretAccessKey>s</SecretAccessKey>";
                let credentials = format!("<Credentials>{keys}<SessionToken>role-token</SessionToken></Credentials>");
                return (200, format!("<R><AssumeRoleResult>{credentials}</AssumeRoleResult></R>").into());
            }
            ("post", false) => {
                self.upload = Some(Vec::new());
                return (200, "<Result><UploadId>7</UploadId></Result>".into());
            }
            ("post", true) => {
                self.objects.insert(key, self.upload.take().expect("an open upload"));
                return (200, "<Result><ETag>1</ETag></Result>".into());
            }
            ("put", true) => self.upload.as_mut().expect("an open upload").extend(body),
            ("put", false) => drop(self.objects.insert(key, body)),
            ("delete", true) => self.upload = None,
            ("delete", false) => drop(self.objects.remove(&key)),
            _ => return (400, Vec::new()),
        }
        (200, Vec::new())
    }

    fn list(&self) -> String {
        let modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        let entry = |(key, data): (&String, &Vec<u8>)| {
            format!("<Contents><Key>{key}</Key><Size>{}</Size>{modified}</Contents>", data.len())
        };
        format!("<Result>{}</Result>", self.objects.iter().map(entry).collect::<String>())
    }
}
