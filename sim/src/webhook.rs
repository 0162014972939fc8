//! A webhook server. The first segment of a request's path is the status to respond with, and without one it hangs.

use http_body_util::{BodyExt, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::{cell::RefCell, rc::Rc};

/// The path and the text of each message that has arrived.
#[derive(Clone, Default)]
pub struct Posts(Rc<RefCell<Vec<(String, String)>>>);

impl Posts {
    /// Removes and returns the texts that were posted to a path.
    pub fn take(&self, path: &str) -> Vec<String> {
        self.0.borrow_mut().extract_if(.., |(to, _)| to == path).map(|(_, text)| text).collect()
    }

    pub(crate) async fn serve(self) -> turmoil::Result {
        let listener = turmoil::net::TcpListener::bind(("0.0.0.0", 80)).await?;
        loop {
            let (stream, posts) = (TokioIo::new(listener.accept().await?.0), self.clone());
            let service = service_fn(move |request| posts.clone().respond(request));
            tokio::task::spawn_local(http1::Builder::new().auto_date_header(false).serve_connection(stream, service));
        }
    }

    async fn respond(self, request: Request<Incoming>) -> hyper::Result<Response<Full<&'static [u8]>>> {
        let path = request.uri().path().to_owned();
        let body: Value = serde_json::from_slice(&request.collect().await?.to_bytes()).expect("JSON");
        self.0.borrow_mut().push((path.clone(), body["text"].as_str().expect("a text").to_owned()));
        let Some(Ok(status)) = path.split('/').nth(1).map(str::parse::<u16>) else {
            return std::future::pending().await;
        };
        Ok(Response::builder().status(status).header("location", "/200/moved").body(Full::default()).expect("a status"))
    }
}
