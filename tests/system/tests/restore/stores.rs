//! `daymark backup` with object stores: addresses, credentials, and stores that fail.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::sync::Mutex;

use daymark_tests::command::daymark;
use daymark_tests::pki::Authority;
use daymark_tests::process::{Program, Server};
use daymark_tests::wire::runtime;
use futures_util::future::{join, join_all};

use super::path;
use super::running::{client, keys, run};
use super::store_servers::{Minio, Mock, Request, answer, not_restored, refused, restored};

const EMPTY_BUCKET: &str = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>";
const EMPTY_CONTAINER: &str = "\u{feff}<?xml version=\"1.0\"?><EnumerationResults><Blobs/></EnumerationResults>";
const INTERNAL_ERROR: &str = "<Error><Code>InternalError</Code><Message>Oh no.</Message></Error>";
/// The status, and the blanks that keep the connection alive while the store works.
const BLANKS: &[u8] = b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n<?xml version=\"1.0\"?>\n    ";

type Variables<'a> = &'a [(&'a str, &'a str)];

/// A member whose snapshot has two parts.
async fn large_member() -> Server {
    let server = Server::start(&Program::daymark(), &[]);
    for n in 0..9 {
        client(&server).kv().put(format!("large/{n}"), vec![n; 1_000_000]).await.expect("put");
    }
    server
}

fn is_listing(request: &Request) -> bool {
    request.line.contains("list-type=2")
}

fn is_completion(request: &Request) -> bool {
    request.line.starts_with("POST") && request.line.contains("uploadId=")
}

fn is_download(request: &Request) -> bool {
    request.line.starts_with("GET") && !is_listing(request)
}

fn without_end(mut answer: Vec<u8>) -> Vec<u8> {
    answer.truncate(answer.len() - 20);
    answer
}

/// Google's API for objects is that of S3 with another login, so MinIO serves for both.
#[test]
fn passing_faults_of_a_store_do_no_harm() {
    let Some(minio) = Minio::start("passing_faults_of_a_store_do_no_harm", None) else { return };
    let (port, counts) = (minio.port, Mutex::new(BTreeMap::new()));
    let proxy = Mock::start(None, move |mut request| {
        if request.line.contains("/computeMetadata/") {
            return answer(200, r#"{"access_token":"token","expires_in":3600}"#);
        }
        request.headers.retain(|(name, _)| name != "authorization");
        request.line = request.line.replace("list-type=2", "list-type=2&max-keys=2");
        // Each kind of request meets its faults first, for each store.
        let kind = (request.line[..3].to_owned(), is_listing(&request), is_completion(&request));
        let store = (request.line.contains("/public/s3") || request.line.contains("prefix=s3"), kind);
        let count = *counts.lock().expect("free").entry(store).and_modify(|count| *count += 1).or_insert(0);
        match count {
            0 if is_completion(&request) => BLANKS.to_vec(),
            1 if is_completion(&request) => answer(200, INTERNAL_ERROR),
            0 => answer(503, "<Error><Code>SlowDown</Code></Error>"),
            2 if !is_completion(&request) => without_end(request.forward(port)),
            4 => answer(400, "<Error><Code>RequestTimeout</Code></Error>"),
            6 => Vec::new(),
            8 | 12 if is_listing(&request) => answer(200, ""),
            _ => request.forward(port),
        }
    });
    let dir = tempfile::tempdir().expect("a directory");
    let test = async |place: &str| {
        let server = large_member().await;
        let once = ["run", "--once", "--to", place, "--endpoints", &server.endpoint()];
        for round in 0..3 {
            client(&server).kv().put(format!("round/{round}"), "").await.expect("put");
            let said = run(&mut proxy.backup_with_key(&once)).await.expect("backed up");
            assert!(!said.contains("cannot be continued") && said.contains("saved the full") == (round == 0), "{said}");
        }
        let copy = restored(&mut proxy.backup_with_key(&["restore", "--from", place]), dir.path()).await;
        assert_eq!(keys(&client(&copy), 0).await, keys(&client(&server), 0).await);
        run(proxy.backup_with_key(&once).args(["--full-every=1ms", "--keep=0s"])).await.expect("backed up");
        let listed = run(&mut proxy.backup_with_key(&["list", "--from", place, "-w", "json"])).await.expect("listed");
        assert!(listed.contains(r#""full_backups":1"#), "the older full backup is deleted: {listed}");
    };
    runtime().block_on(join(test("s3://public/s3"), test("gs://public/gs")));
    assert!(proxy.seen().iter().any(|request| request.line.contains("continuation-token")));
}

#[test]
fn a_lasting_fault_of_a_store_fails_the_command() {
    let Some(minio) = Minio::start("a_lasting_fault_of_a_store_fails_the_command", None) else { return };
    let port = minio.port;
    let faulty = |meets: fn(&Request) -> bool, fault: fn(Request, u16) -> Vec<u8>| {
        Mock::start(None, move |request| if meets(&request) { fault(request, port) } else { request.forward(port) })
    };
    let good = faulty(|_| false, |_, _| Vec::new());
    let is_second_part = |request: &Request| is_download(request) && !request.header("range").starts_with("bytes=0-");
    let is_changes = |request: &Request| is_download(request) && request.line.ends_with(".changes");
    let unfinished = |_, _| answer(200, "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>");
    let half = |request: Request, port| without_end(request.forward(port));
    let (check_proxies, check_store) = ("check the store, and the proxies", "check the store, or try again");
    let writes = [
        (faulty(is_completion, |_, _| BLANKS.to_vec()), ["no whole CompleteMultipartUploadResult", check_proxies]),
        (faulty(is_completion, |_, _| answer(200, INTERNAL_ERROR)), ["answers InternalError: Oh no;", check_store]),
        (faulty(|r| r.line.contains("partNumber=2"), |_, _| answer(500, "")), ["answers 500", check_store]),
    ];
    let reads = [
        (faulty(is_listing, |_, _| answer(200, "")), ["no whole ListBucketResult", check_proxies]),
        (faulty(is_listing, |_, _| answer(200, "<html>Log in</html>")), ["it is no ListBucketResult", check_proxies]),
        (faulty(is_listing, |_, _| answer(200, INTERNAL_ERROR)), ["answers InternalError", check_store]),
        (faulty(is_listing, unfinished), ["the listing names no next page", check_proxies]),
        (faulty(is_listing, |_, _| Vec::new()), ["is not reachable", "check the endpoint and the network"]),
        (faulty(is_second_part, half), ["is incomplete", check_proxies]),
        (faulty(is_changes, half), [".changes in s3://backups/good/", check_proxies]),
        (faulty(is_download, |_, _| answer(403, "")), ["answers 403", "the rights of that key"]),
    ];
    runtime().block_on(async {
        let server = large_member().await;
        let once = ["run", "--once", "--endpoints", &server.endpoint(), "--to"];
        for _ in 0..2 {
            client(&server).kv().put("later", "").await.expect("put");
            run(good.backup_with_key(&once).arg("s3://backups/good")).await.expect("backed up");
        }
        let writes = writes.iter().enumerate().map(async |(number, (store, texts))| {
            let place = format!("s3://backups/{number}");
            refused(store.backup_with_key(&once).arg(&place), texts).await;
            assert!(store.seen().iter().any(|r| r.line.starts_with("DELETE") && r.line.contains("uploadId=")));
            refused(&mut good.backup_with_key(&["list", "--from", &place]), &["has no backups"]).await;
        });
        let reads = reads.iter().map(async |(store, texts)| {
            not_restored(&mut store.backup_with_key(&["restore", "--from", "s3://backups/good"]), texts).await;
        });
        join(join_all(writes), join_all(reads)).await;
        refused(&mut good.backup_with_key(&["list", "--from", "s3://other"]), &["create the bucket first"]).await;
    });
}

#[test]
fn a_bucket_can_be_in_the_host_name() {
    let Some(minio) = Minio::start("a_bucket_can_be_in_the_host_name", None) else { return };
    let (port, server) = (minio.port, Server::start(&Program::daymark(), &[]));
    let (proxy, dir) = (Mock::start(None, move |request| request.forward(port)), tempfile::tempdir().expect("made"));
    let (place, endpoint) = ("s3://backups/a%20b/&<>?#*", format!("--s3-endpoint=http://localhost:{}", proxy.port));
    runtime().block_on(async {
        client(&server).kv().put("a", "b").await.expect("put");
        let mut once = proxy.backup_with_key(&["run", "--once", "--to", place, "--endpoints", &server.endpoint()]);
        run(once.args([&endpoint, "--s3-addressing-style=virtual"])).await.expect("backed up");
        let mut list = proxy.backup_with_key(&["list", "--from", place, &endpoint]);
        run(list.env("AWS_S3_ADDRESSING_STYLE", "virtual")).await.expect("listed");
        let seen = proxy.seen();
        assert!(seen.iter().all(|request| request.header("host").starts_with("backups.localhost:")));
        // Amazon demands this of a bucket with Object Lock. MinIO has checked the hash and the signature.
        let uploads: Vec<_> = seen.iter().filter(|request| request.line.starts_with("PUT")).collect();
        assert!(uploads.len() > 1 && uploads.iter().all(|put| put.header("authorization").contains("content-md5;")));
        assert!(uploads[0].line.starts_with("PUT /a%2520b/%26%3C%3E%3F%23%2A/2"), "{}", uploads[0].line);
        let copy = restored(&mut proxy.backup_with_key(&["restore", "--from", place]), dir.path()).await;
        assert_eq!(keys(&client(&copy), 0).await, keys(&client(&server), 0).await);
    });
}

/// Issues credentials like the services of the three clouds, and lists empty buckets. Each token names its source.
fn cloud(request: Request) -> Vec<u8> {
    let aws = |name: &str| {
        let rest = r#""SecretAccessKey":"s","Expiration":"2100-01-01T00:00:00Z""#;
        format!(r#"{{"AccessKeyId":"key","Token":"of-{name}",{rest}}}"#)
    };
    let oauth = |name| format!(r#"{{"access_token":"of-{name}","expires_in":3600,"expires_on":"4102444800"}}"#);
    let (line, has_session) = (request.line.as_str(), request.header("x-aws-ec2-metadata-token") == "session");
    let body = match line.split('?').next().unwrap_or_default() {
        "PUT /latest/api/token" => "session".to_owned(),
        "GET /latest/meta-data/iam/security-credentials/" if has_session => "role".to_owned(),
        "GET /latest/meta-data/iam/security-credentials/role" if has_session => aws("instance"),
        "GET /pod" if request.header("authorization") == "the-token" => aws("pod"),
        "POST /" if line.contains("WebIdentityToken=the-token") => {
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>key</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>of-web</SessionToken>\
             <Expiration>2100-01-01T00:00:00Z</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
                .to_owned()
        }
        "GET /computeMetadata/v1/instance/service-accounts/default/token" => oauth("instance"),
        "GET /identity" => oauth("instance"),
        "POST /tenant/oauth2/v2.0/token" if String::from_utf8_lossy(&request.body).contains("the-token") => {
            oauth("web")
        }
        _ if is_listing(&request) => EMPTY_BUCKET.to_owned(),
        _ if line.contains("comp=list") => EMPTY_CONTAINER.to_owned(),
        _ => return answer(403, ""),
    };
    answer(200, &body)
}

#[test]
fn credentials_come_from_variables_tokens_and_roles() {
    let pki = Authority::new();
    let (store, secure, token) = (Mock::start(None, cloud), Mock::start(Some(&pki), cloud), pki.file("token"));
    fs::write(&token, "the-token").expect("written");
    let (token, secure, pod) = (token.as_str(), secure.url.as_str(), format!("{}/pod", store.url));
    let web = [("AWS_WEB_IDENTITY_TOKEN_FILE", token), ("AWS_ROLE_ARN", "role"), ("AWS_ENDPOINT_URL_STS", secure)];
    let key = fs::read_to_string(daymark_tests::package().join("../server/tests/keys/rsa.pem")).expect("a key");
    let account = serde_json::json!({
        "type": "service_account", "private_key": key, "private_key_id": "1", "client_email": "a@example.org"
    });
    let (account, account_file) = (format!("{account:#}"), pki.file("account.json"));
    fs::write(&account_file, &account).expect("written");
    let azure_web = [
        ("AZURE_FEDERATED_TOKEN_FILE", token),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_AUTHORITY_HOST", secure),
    ];
    let cases: [(_, Variables, _); 12] = [
        ("s3", &[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "s"), ("AWS_SESSION_TOKEN", "of-me")], "of-me"),
        ("s3", &[], "of-instance"),
        // As in a file of settings with lines that nobody has filled in.
        ("s3", &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", ""), ("AWS_REGION", "")], "/us-east-1/"),
        ("s3", &web, "of-web"),
        (
            "s3",
            &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &pod), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token)],
            "of-pod",
        ),
        ("gs", &[], "Bearer of-instance"),
        // A token in JSON that the program has signed.
        ("gs", &[("GOOGLE_APPLICATION_CREDENTIALS", &account_file)], "Bearer eyJ"),
        ("gs", &[("GOOGLE_SERVICE_ACCOUNT_KEY", &account)], "Bearer eyJ"),
        ("az", &[], "Bearer of-instance"),
        ("az", &azure_web, "Bearer of-web"),
        ("az", &[("AZURE_STORAGE_KEY", "a2V5")], "SharedKey account:"),
        ("az", &[("AZURE_STORAGE_SAS_TOKEN", "sv=1&sig=of-me")], "sig=of-me"),
    ];
    runtime().block_on(async {
        for (scheme, variables, expected) in cases {
            let mut list = store.backup(&["list", "-w", "json", "--s3-cacert", &pki.file("ca.pem"), "--from"]);
            run(list.arg(format!("{scheme}://bucket")).envs(variables.iter().copied())).await.expect(expected);
            let last = store.seen().pop().expect("a request");
            let sent = format!("{} {:?}", last.line, last.headers);
            assert!(sent.contains("/bucket?") && sent.contains(expected), "{variables:?}: {sent}");
        }
        let mut list = store.backup(&["list", "--from", "s3://bucket"]);
        refused(list.envs(web).env("AWS_ENDPOINT_URL_STS", &store.url), &["a token without TLS"]).await;
        assert!(store.seen().iter().all(|request| !request.line.contains("the-token")));
    });
}

#[test]
fn missing_and_refused_credentials_are_explained() {
    let (absent, denying) = (Mock::start(None, |_| answer(404, "")), Mock::start(None, |_| answer(403, "")));
    runtime().block_on(async {
        for (place, remedy) in
            [("s3://b", "set AWS_ACCESS_KEY_ID"), ("gs://b", "GOOGLE_APP"), ("az://b", "AZURE_STORAGE")]
        {
            refused(&mut absent.backup(&["list", "--from", place]), &["no credentials", "answers 404", remedy]).await;
        }
        let mut list = denying.backup(&["list", "--from", "az://b"]);
        let said =
            refused(list.env("AZURE_STORAGE_SAS_TOKEN", "sig=s3cret"), &["403", "AZURE_STORAGE_SAS_TOKEN"]).await;
        assert!(!said.contains("s3cret"), "{said}");
    });
}

#[test]
fn bad_places_and_settings_send_no_request() {
    let store = Mock::start(None, cloud);
    let dir = tempfile::tempdir().expect("a directory");
    let missing = dir.path().join("missing");
    let cases: [(&[&str], Variables, &str); 18] = [
        (&["s3://bucket/./a"], &[], "has the part \".\""),
        (&["s3://bucket/a/../b"], &[], "has the part \"..\""),
        (&["s3://../a"], &[], "has the part \"..\""),
        (&["gs://bucket/a/."], &[], "has the part \".\""),
        (&["az://container/a\nb"], &[], "leave it out"),
        (&["s3:///a"], &[], "names no bucket"),
        (&["ftp://bucket"], &[], "is neither a directory nor s3://"),
        (&["gs://bucket", "--s3-endpoint", &store.url], &[], "only for s3://"),
        (&["s3://bucket", "--s3-endpoint=http://127.0.0.1:99999"], &[], "is no URL"),
        (&["s3://bucket", "--s3-addressing-style=virtual"], &[], "needs an endpoint with a name"),
        (&["s3://bucket"], &[("AWS_S3_ADDRESSING_STYLE", "host")], "must be auto, path or virtual"),
        (&["s3://bucket"], &[("AWS_ACCESS_KEY_ID", "a")], "needs the variable AWS_SECRET_ACCESS_KEY"),
        (&["s3://bucket"], &[("AWS_ROLE_ARN", "a")], "needs the variable AWS_WEB_IDENTITY_TOKEN_FILE"),
        (&["s3://bucket"], &[("AWS_SESSION_TOKEN", "a\n")], "AWS_SESSION_TOKEN has a line break"),
        (&["s3://bucket"], &[("AWS_ACCESS_KEY_ID", "a\u{a0}")], "AWS_ACCESS_KEY_ID has a character that is not"),
        (&["s3://bucket"], &[("AWS_EC2_METADATA_DISABLED", "true")], "needs the variables AWS_ACCESS_KEY_ID"),
        (
            &["gs://bucket"],
            &[("GOOGLE_APPLICATION_CREDENTIALS", path(&missing))],
            "check GOOGLE_APPLICATION_CREDENTIALS",
        ),
        (&["az://container"], &[("AZURE_STORAGE_ACCOUNT", "")], "needs the variable AZURE_STORAGE_ACCOUNT"),
    ];
    runtime().block_on(async {
        for (args, variables, text) in cases {
            refused(store.backup(&["list", "--from"]).args(args).envs(variables.iter().copied()), &[text]).await;
            assert!(store.seen().is_empty(), "{args:?}");
        }
    });
}

/// The entry of a file in a listing.
fn listed(name: &str, bytes: usize, is_azure: bool) -> String {
    match is_azure {
        true => format!(
            "<Blob><Name>{name}</Name><Properties><Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
             <Content-Length>{bytes}</Content-Length><Content-Type>a/b</Content-Type></Properties></Blob>"
        ),
        false => format!(
            "<Contents><Key>{name}</Key><Size>{bytes}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        ),
    }
}

/// A store of small files that answers 404 to each deletion, and to each batch of them.
fn store_without_deletions() -> Mock {
    let files = Mutex::new(BTreeMap::new());
    Mock::start(None, move |request| {
        let found = |body: &[u8]| {
            let headers = "connection: close\r\netag: 0\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT";
            [format!("HTTP/1.1 200 -\r\n{headers}\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
        };
        let mut files = files.lock().expect("free");
        let is_azure = request.line.contains("comp=list");
        if is_azure || is_listing(&request) {
            let folder = request.line.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix="));
            let folder = folder.unwrap_or_default().replace("%2F", "/");
            let entry = |(name, body): (&String, &Vec<u8>)| {
                name.strip_prefix(&folder)
                    .filter(|rest| !rest.contains('/'))
                    .map(|_| listed(name, body.len(), is_azure))
            };
            let entries: String = files.iter().filter_map(entry).collect();
            return match is_azure {
                true => answer(200, &format!("<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>")),
                false => answer(200, &format!("<ListBucketResult>{entries}</ListBucketResult>")),
            };
        }
        let line = request.line.replace("%2F", "/").replace("%2E", ".").replace("%2D", "-");
        match line.split_once(" /bucket/") {
            Some(("PUT", name)) => {
                files.insert(name.to_owned(), request.body);
                found(b"")
            }
            Some(("GET", name)) if files.contains_key(name) => found(&files[name]),
            None if line.starts_with("GET") => cloud(request),
            _ => answer(404, ""),
        }
    })
}

#[test]
fn a_404_means_deleted_unless_it_answers_a_batch() {
    let server = Server::start(&Program::daymark(), &[]);
    runtime().block_on(async {
        for scheme in ["s3", "gs", "az"] {
            let store = store_without_deletions();
            let place = format!("--to={scheme}://bucket/a");
            let once = ["run", "--once", &place, "--full-every=1ms", "--keep=0s", "--endpoints", &server.endpoint()];
            run(&mut store.backup_with_key(&once)).await.expect(scheme);
            client(&server).kv().put(scheme, "").await.expect("put");
            // Azure's library deletes only in batches.
            if scheme == "az" {
                refused(&mut store.backup_with_key(&once), &["could not delete", "404"]).await;
            } else {
                run(&mut store.backup_with_key(&once)).await.expect(scheme);
                assert!(store.seen().iter().any(|request| request.line.starts_with("DELETE")), "{scheme}");
            }
        }
    });
}

#[test]
fn foreign_names_in_a_listing_are_ignored() {
    const FULL: &str = "20260101T000000.000Z-0000000a-7.db";
    const CHANGES: &str = "20260101T000001.000Z-0000000a-7-9.changes";
    let listing = |request: Request| {
        let is_azure = request.line.contains("comp=list");
        let object = |name: &str| listed(name, 50, is_azure);
        let prefix = |name: &str| match is_azure {
            true => format!("<BlobPrefix><Name>{name}/</Name></BlobPrefix>"),
            false => format!("<CommonPrefixes><Prefix>{name}/</Prefix></CommonPrefixes>"),
        };
        let lookalike = "20260101T000002.000Z-0000000a-9-11.changes ";
        let foreign =
            ["", ".", "..", ". ", "a\tb", "a\u{1}", "&#x1;", "&#0;", "&#13;", "\u{ffff}", "é&amp;", lookalike];
        let foreign = foreign.map(|name| format!("a/{name}"));
        // The first page has only one of the backups, so it must keep its way to the second one.
        let (own, next) = match (request.line.contains("=page-2"), is_azure) {
            (true, _) => (CHANGES, ""),
            (false, true) => (FULL, "<NextMarker>page-2</NextMarker>"),
            (false, false) => {
                (FULL, "<IsTruncated>true</IsTruncated><NextContinuationToken>page-2</NextContinuationToken>")
            }
        };
        let objects = foreign.iter().map(|name| object(name)).collect::<String>();
        let prefixes = foreign.iter().map(|name| prefix(name)).collect::<String>();
        let entries = format!("{objects}{}{objects}{prefixes}", object(&format!("a/{own}")));
        let body = match (request.line.contains("tenants"), is_azure) {
            (true, true) => EMPTY_CONTAINER.to_owned(),
            (true, false) => EMPTY_BUCKET.to_owned(),
            (false, true) => format!("\u{feff}<EnumerationResults><Blobs>{entries}</Blobs>{next}</EnumerationResults>"),
            (false, false) => format!("\n<?xml version=\"1.0\"?><ListBucketResult>{next}{entries}</ListBucketResult>"),
        };
        answer(200, &body)
    };
    let store = Mock::start(None, move |request| match request.line.contains("comp=list") || is_listing(&request) {
        true => listing(request),
        false => cloud(request),
    });
    runtime().block_on(async {
        for scheme in ["s3", "gs", "az"] {
            let mut list = store.backup(&["list", "-w", "json", "--from", &format!("{scheme}://bucket/a")]);
            let listed: serde_json::Value = serde_json::from_str(&run(&mut list).await.expect(scheme)).expect("JSON");
            let span = &listed["spans"][0];
            assert!(span["from"]["revision"] == 7 && span["to"]["revision"] == 9, "{listed}");
        }
    });
}

#[test]
fn foreign_names_in_a_directory_are_ignored() {
    let (server, dir) = (Server::start(&Program::daymark(), &[]), tempfile::tempdir().expect("a directory"));
    let place = dir.path().join("backups");
    fs::create_dir_all(place.join("bundles")).expect("made");
    let files = [&b"a\n\x01"[..], b"\xff.db", b"...", b"tenants", b"bundles/20200101T000000.000Z-notes.bundle"];
    let files = files.map(|name| place.join(OsStr::from_bytes(name)));
    files.iter().for_each(|file| fs::write(file, "a note").expect("written"));
    for (link, target) in [("loop", "loop"), ("dangling", "missing"), ("through-a-file", "tenants/a")] {
        std::os::unix::fs::symlink(target, place.join(link)).expect("a link");
    }
    runtime().block_on(async {
        client(&server).kv().put("a", "b").await.expect("put");
        let once = ["backup", "run", "--once", "--to", path(&place), "--endpoints", &server.endpoint()];
        run(&mut daymark(&once)).await.expect("backed up");
        let copy = restored(&mut daymark(&["backup", "restore", "--from", path(&place)]), dir.path()).await;
        assert_eq!(keys(&client(&copy), 0).await, keys(&client(&server), 0).await);
    });
    assert!(files.iter().all(|file| file.exists()));
}

#[test]
fn nothing_is_written_in_the_clear_after_a_failed_read() {
    const LISTING: &str = "<ListBucketResult><Contents><Key>20260101T000000.000Z-0000000a-7.db</Key><Size>50</Size>\
                           <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
    let server = Server::start(&Program::daymark(), &[]);
    let store = Mock::start(None, |request| match is_listing(&request) {
        true => answer(200, LISTING),
        false => answer(403, "<Error><Code>InvalidObjectState</Code></Error>"),
    });
    let mut once = store.backup_with_key(&["run", "--once", "--to=s3://bucket", "--endpoints", &server.endpoint()]);
    let said = runtime().block_on(refused(&mut once, &["nothing is written in the clear", "the file is archived"]));
    assert!(!said.contains("AWS_ACCESS_KEY_ID") && store.seen().iter().all(|it| it.line.starts_with("GET")), "{said}");
}

#[test]
fn a_key_of_kms_alone_makes_the_store_encrypt() {
    let server = Server::start(&Program::daymark(), &[]);
    let store = Mock::start(None, |request| match is_listing(&request) {
        true => answer(200, EMPTY_BUCKET),
        false => b"HTTP/1.1 200 -\r\nconnection: close\r\netag: 0\r\ncontent-length: 0\r\n\r\n".to_vec(),
    });
    let mut once = store.backup_with_key(&["run", "--once", "--to=s3://bucket", "--endpoints", &server.endpoint()]);
    once.envs([("AWS_SSE_KMS_KEY_ID", "the-key"), ("AWS_MAX_ATTEMPTS", "3")]);
    let said = runtime().block_on(run(&mut once)).expect("backed up");
    assert!(said.contains("have no effect on Daymark: AWS_MAX_ATTEMPTS\n"), "{said}");
    let uploads = Vec::from_iter(store.seen().into_iter().filter(|request| request.line.starts_with("PUT")));
    assert!(uploads.len() > 1);
    for upload in uploads {
        assert_eq!(upload.header("x-amz-server-side-encryption"), "aws:kms");
        assert_eq!(upload.header("x-amz-server-side-encryption-aws-kms-key-id"), "the-key");
    }
}

#[test]
fn a_variable_that_is_no_text_does_not_count_as_unset() {
    let (store, server) = (Mock::start(None, cloud), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        for (place, name) in [
            ("s3://bucket", "DAYMARK_BACKUP_ENCRYPT_TO"),
            ("s3://bucket", "AWS_SERVER_SIDE_ENCRYPTION"),
            ("gs://bucket", "GOOGLE_SERVICE_ACCOUNT_KEY"),
            ("az://bucket", "AZURE_STORAGE_KEY"),
        ] {
            let mut once = store.backup(&["run", "--once", "--to", place, "--endpoints", &server.endpoint()]);
            refused(once.env(name, OsStr::from_bytes(b"\xff\xfea")), &[name, "is not text"]).await;
        }
    });
    assert!(store.seen().is_empty());
}
