//! The static files of the web console: its HTML, CSS, icon and JavaScript. The files in the directory `page/` are
//! compiled into the program unchanged, without a bundler. The console answers each GET request with the result of
//! [`find`].

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "style.css",
    "icon.svg",
    "api.js",
    "app.js",
    "bytes.js",
    "changes.js",
    "cluster.js",
    "diff.js",
    "dom.js",
    "editor.js",
    "format.js",
    "history.js",
    "key.js",
    "keys.js",
    "lag.js",
    "leases.js",
    "locks.js",
    "login.js",
    "members.js",
    "object.js",
    "plots.js",
    "space.js",
    "tenants.js",
    "timeline.js",
    "times.js",
    "top.js",
    "users.js",
    "value.js",
    "watch.js",
];

/// Returns the content type and the contents of the file at this URL path, or `None` if there is no such file. The path
/// `/` stands for `index.html`.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (_, text) = FILES.iter().find(|file| file.0 == name)?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((kind, text))
}
