//! Just enough HTTP/1.1 for mock servers on loopback: one request for each connection.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use percent_encoding::percent_decode_str;
use serde_json::Value;

pub(crate) struct Request {
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Request {
    pub(crate) fn method(&self) -> &str {
        self.head.split(' ').next().unwrap_or_default()
    }

    fn target(&self) -> (&str, &str) {
        let target = self.head.split(' ').nth(1).unwrap_or_default();
        target.split_once('?').unwrap_or((target, ""))
    }

    pub(crate) fn path(&self) -> String {
        percent_decode_str(self.target().0).decode_utf8_lossy().into()
    }

    pub(crate) fn query(&self, name: &str) -> Option<String> {
        field(self.target().1.as_bytes(), name)
    }

    pub(crate) fn form(&self, name: &str) -> Option<String> {
        field(&self.body, name)
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("JSON")
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Returns the whole response of another server.
    pub(crate) fn forward(&self, address: &str) -> io::Result<Vec<u8>> {
        let (mut stream, mut response) = (TcpStream::connect(address)?, Vec::new());
        stream.write_all(&[self.head.trim_end().as_bytes(), b"\r\nconnection: close\r\n\r\n", &self.body].concat())?;
        stream.read_to_end(&mut response).map(|_| response)
    }
}

fn field(form: &[u8], name: &str) -> Option<String> {
    url::form_urlencoded::parse(form).find(|(key, _)| key == name).map(|(_, value)| value.into())
}

pub(crate) struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
}

impl Response {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Response {
        let headers = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close\r\n".into();
        Response { status, headers, body: body.into() }
    }

    pub(crate) fn json(status: u16, body: Value) -> Response {
        Response::new(status, body.to_string())
    }

    pub(crate) fn with(self, name: &str, value: &str) -> Response {
        Response { headers: format!("{}{name}: {value}\r\n", self.headers), ..self }
    }

    pub(crate) fn encode(self, request: &Request) -> Vec<u8> {
        let head = format!("HTTP/1.1 {} \r\ncontent-length: {}\r\n{}\r\n", self.status, self.body.len(), self.headers);
        [head.as_bytes(), if request.method() == "HEAD" { &[] } else { &self.body }].concat()
    }
}

/// Answers each request with the bytes that `respond` returns. Returns the server's URL.
pub(crate) fn serve(mut respond: impl FnMut(Request) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let mut serve_one = move |mut stream: TcpStream| -> io::Result<()> {
        let (mut reader, mut request) = (BufReader::new(&stream), Request { head: String::new(), body: Vec::new() });
        while reader.read_line(&mut request.head)? > "\r\n".len() {}
        request.body = vec![0; request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
        reader.read_exact(&mut request.body)?;
        stream.write_all(&respond(request))
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(serve_one(stream))));
    url
}
