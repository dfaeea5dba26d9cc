//! A series in Google Cloud Storage and in Azure Blob Storage, against a stand-in on loopback.
//!
//! Both receive each delete in a batch. The batch succeeds, and its response holds the status of the delete.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use quorate_harness::{CliResult, parse_output, words};

use super::{FULL, cluster_with_key};

const HTTP_DATE: &str = "Mon, 01 Jan 2001 00:00:00 GMT";

#[derive(Clone, Copy, PartialEq)]
enum Provider {
    Google,
    Azure,
}

/// A status with which the stand-in rejects one delete, or the whole batch.
enum Rejection {
    Delete(&'static str),
    Batch(&'static str),
}

/// The bucket `store`. It checks neither credentials nor the conditions of writes.
struct StandIn {
    provider: Provider,
    objects: BTreeMap<String, Vec<u8>>,
    /// The responses to the next batches.
    rejections: VecDeque<Rejection>,
    deletes_of_missing_objects: usize,
}

/// A status, header lines and a body.
type Response = (&'static str, String, Vec<u8>);

fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap().to_owned();
    for part in parts {
        decoded.push(u8::from_str_radix(&part[..2], 16).unwrap().into());
        decoded.push_str(&part[2..]);
    }
    decoded
}

/// Returns the value of the first header with this name.
fn header<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = text.lines().filter_map(|line| line.split_once(": "));
    Some(headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?.1)
}

impl StandIn {
    fn serve(store: &Mutex<Self>, mut stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while reader.read_line(&mut head).unwrap() > "\r\n".len() {}
        let mut body = vec![0; header(&head, "content-length").map_or(0, |n| n.parse().unwrap())];
        reader.read_exact(&mut body).unwrap();
        let (status, headers, body) = store.lock().unwrap().respond(&head, body);
        let head = format!(
            "HTTP/1.1 {status}\r\n{headers}ETag: \"1\"\r\nx-goog-generation: 1\r\n\
             Last-Modified: {HTTP_DATE}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
    }

    fn respond(&mut self, head: &str, body: Vec<u8>) -> Response {
        let line = words(head);
        let (path, query) = line[1].split_once('?').unwrap_or((line[1], ""));
        let name = percent_decode(path).replacen("/store/", "", 1);
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix="));
        match (line[0], prefix) {
            ("GET", Some(prefix)) => ("200 OK", String::new(), self.list(&percent_decode(prefix))),
            ("GET", None) => self.get(&name, header(head, "range").is_some()),
            ("PUT", _) => {
                self.objects.insert(name, body);
                ("200 OK", String::new(), Vec::new())
            }
            ("POST", _) => self.delete_in_batch(str::from_utf8(&body).unwrap()),
            _ => panic!("unexpected request: {head}"),
        }
    }

    fn get(&self, name: &str, is_first_byte: bool) -> Response {
        match self.objects.get(name) {
            Some(bytes) if is_first_byte => {
                let range = format!("Content-Range: bytes 0-0/{}\r\n", bytes.len());
                ("206 Partial Content", range, bytes[..1].to_vec())
            }
            Some(bytes) => ("200 OK", String::new(), bytes.clone()),
            None => {
                let code =
                    if self.provider == Provider::Google { "NoSuchKey" } else { "BlobNotFound" };
                (
                    "404 Not Found",
                    String::new(),
                    format!("<Error><Code>{code}</Code></Error>").into(),
                )
            }
        }
    }

    fn list(&self, prefix: &str) -> Vec<u8> {
        let entries = self.objects.iter().filter_map(|(name, bytes)| {
            let folder = name.strip_prefix(prefix)?.split_once('/').map(|(folder, _)| folder);
            let size = bytes.len();
            Some(match (self.provider, folder) {
                (Provider::Google, Some(folder)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                (Provider::Google, None) => format!(
                    "<Contents><Key>{name}</Key><Size>{size}</Size>\
                     <LastModified>2001-01-01T00:00:00Z</LastModified></Contents>"
                ),
                (Provider::Azure, Some(folder)) => {
                    format!("<BlobPrefix><Name>{prefix}{folder}/</Name></BlobPrefix>")
                }
                (Provider::Azure, None) => format!(
                    "<Blob><Name>{name}</Name><Properties><Last-Modified>{HTTP_DATE}</Last-Modified>\
                     <Content-Length>{size}</Content-Length><Content-Type>text/plain</Content-Type>\
                     </Properties></Blob>"
                ),
            })
        });
        let entries: String = entries.collect::<BTreeSet<_>>().into_iter().collect();
        match self.provider {
            Provider::Google => format!("<ListBucketResult>{entries}</ListBucketResult>"),
            Provider::Azure => {
                format!("<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>")
            }
        }
        .into()
    }

    fn delete_in_batch(&mut self, batch: &str) -> Response {
        let path = percent_decode(words(batch.split_once("DELETE ").unwrap().1)[0]);
        let root =
            if self.provider == Provider::Google { "/storage/v1/b/store/o/" } else { "/store/" };
        let status = match self.rejections.pop_front() {
            Some(Rejection::Batch(status)) => return (status, String::new(), Vec::new()),
            Some(Rejection::Delete(status)) => status,
            None if self.objects.remove(path.strip_prefix(root).unwrap()).is_some() => {
                "202 Accepted"
            }
            None => {
                self.deletes_of_missing_objects += 1;
                "404 Not Found"
            }
        };
        let id = header(batch, "content-id").unwrap().replace('<', "<response-");
        let body = format!(
            "--part\r\nContent-Type: application/http\r\nContent-ID: {id}\r\n\r\n\
             HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n\r\n--part--\r\n"
        );
        ("200 OK", "Content-Type: multipart/mixed; boundary=part\r\n".to_owned(), body.into())
    }
}

fn check_series_is_pruned(provider: Provider, root: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let store = Arc::new(Mutex::new(StandIn {
        provider,
        objects: BTreeMap::new(),
        rejections: VecDeque::new(),
        deletes_of_missing_objects: 0,
    }));
    let served = store.clone();
    thread::spawn(move || {
        for stream in listener.incoming() {
            StandIn::serve(&served, &stream.unwrap());
        }
    });
    let dev = cluster_with_key();
    // With these variables, the command asks no other server for credentials.
    let run = |line: &str| -> CliResult {
        let mut command = dev.command(&words(line));
        command.env("HOME", dev.dir.path()).envs([
            ("NO_PROXY", "127.0.0.1"),
            ("GOOGLE_BASE_URL", &endpoint),
            ("GOOGLE_SKIP_SIGNATURE", "true"),
            ("GOOGLE_ALLOW_HTTP", "true"),
            ("AZURE_STORAGE_ENDPOINT", &endpoint),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
            ("AZURE_ALLOW_HTTP", "true"),
        ]);
        parse_output(&command.output().unwrap())
    };
    let names = || store.lock().unwrap().objects.keys().cloned().collect::<BTreeSet<_>>();
    let back_up = || run(&format!("backup {root} --auto {FULL}")).result().unwrap();
    back_up();
    let oldest = names();
    back_up();
    back_up();
    let all = names();

    let prune = format!("backup prune {root} --keep 0s --yes");
    store.lock().unwrap().rejections.push_back(Rejection::Delete("403 Forbidden"));
    assert!(run(&prune).result().unwrap_err().to_string().contains("403"));
    assert_eq!(names(), all);

    store.lock().unwrap().rejections.extend([
        Rejection::Delete("429 Too Many Requests"),
        Rejection::Delete("503 Service Unavailable"),
        Rejection::Batch("429 Too Many Requests"),
        Rejection::Batch("503 Service Unavailable"),
    ]);
    assert_eq!(run(&prune).result().unwrap()["kept"], 2);
    assert_eq!(names(), &all - &oldest);
    assert!(store.lock().unwrap().deletes_of_missing_objects > 0);
    assert_eq!(run(&format!("restore {root} --as copy")).result().unwrap()["keys"], 1);
}

#[test]
fn prune_in_google_cloud_storage_accepts_missing_objects_and_retries() {
    check_series_is_pruned(Provider::Google, "gs://store/root");
}

#[test]
fn prune_in_azure_accepts_missing_objects_and_retries() {
    check_series_is_pruned(Provider::Azure, "az://store/root");
}
