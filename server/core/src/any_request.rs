//! [`AnyRequest`], the one form in which a member's admission sees all that clients ask for: unary calls, streaming
//! calls, and the messages on a stream. So a rule is written once for all of them.

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;

use crate::parts::{self, WireRange};
use crate::request::{Request, RequestStream, StreamRequest};
use crate::rpc::Rpc;

/// A call, or a message on a stream that asks for something.
#[derive(Copy, Clone, Debug)]
pub enum AnyRequest<'a> {
    Unary(&'a Request),
    /// A call with one request and a stream of responses.
    ServerStream(&'a StreamRequest),
    /// A call of which only the method is judged, and which needs no user: the opening of a bidirectional stream, a
    /// method that the transport answers, or a call that a proxy makes for itself.
    Method(Rpc),
    /// A message that creates a watcher.
    WatchCreate(&'a pb::WatchCreateRequest),
    /// A message that renews a lease.
    LeaseRenewal(&'a pb::LeaseKeepAliveRequest),
    /// A message that starts a watch, with the bookmark that it names.
    BookmarkStart(&'a v1::Bookmark),
}

impl<'a> AnyRequest<'a> {
    /// The method of the call, or of the stream that carries the message.
    #[inline]
    pub fn rpc(self) -> Rpc {
        match self {
            Self::Unary(request) => request.rpc(),
            Self::ServerStream(StreamRequest::RangeStream(_)) => Rpc::RangeStream,
            Self::ServerStream(StreamRequest::Observe(_)) => Rpc::Observe,
            Self::ServerStream(StreamRequest::Snapshot(_)) => Rpc::Snapshot,
            Self::Method(rpc) => rpc,
            Self::WatchCreate(_) => Rpc::Watch,
            Self::LeaseRenewal(_) => Rpc::LeaseKeepAlive,
            Self::BookmarkStart(_) => Rpc::BookmarkWatch,
        }
    }

    /// Calls `visit` with each key range that the request reads, writes or watches. Locks and elections have none,
    /// because they consist of other requests.
    pub fn visit_ranges(self, visit: &mut impl FnMut(WireRange<'a>)) {
        match self {
            Self::Unary(request) => parts::visit_ranges(request, visit),
            Self::ServerStream(StreamRequest::RangeStream(range)) => visit((&range.key, &range.range_end)),
            Self::WatchCreate(create) => visit(watched_range(create)),
            Self::BookmarkStart(bookmark) => visit((&bookmark.key, &bookmark.range_end)),
            Self::ServerStream(StreamRequest::Observe(_) | StreamRequest::Snapshot(_))
            | Self::Method(_)
            | Self::LeaseRenewal(_) => {}
        }
    }
}

/// The keys of a new watcher. An empty key means the first one.
pub fn watched_range(create: &pb::WatchCreateRequest) -> WireRange<'_> {
    (if create.key.is_empty() { &[0] } else { &create.key }, &create.range_end)
}

/// A value that can be admitted.
pub trait AsAnyRequest {
    /// What the value asks for.
    fn as_any_request(&self) -> AnyRequest<'_>;
}

macro_rules! as_any_request {
    ($($type:ty => |$this:pat_param| $view:expr;)*) => {
        $(impl AsAnyRequest for $type {
            #[inline]
            fn as_any_request(&self) -> AnyRequest<'_> {
                let $this = self;
                $view
            }
        })*
    };
}

as_any_request! {
    Box<Request> => |request| AnyRequest::Unary(request);
    StreamRequest => |request| AnyRequest::ServerStream(request);
    Rpc => |rpc| AnyRequest::Method(*rpc);
    RequestStream<pb::WatchRequest> => |_| AnyRequest::Method(Rpc::Watch);
    RequestStream<pb::LeaseKeepAliveRequest> => |_| AnyRequest::Method(Rpc::LeaseKeepAlive);
    RequestStream<v1::WatchRequest> => |_| AnyRequest::Method(Rpc::BookmarkWatch);
    pb::WatchCreateRequest => |create| AnyRequest::WatchCreate(create);
    pb::LeaseKeepAliveRequest => |renewal| AnyRequest::LeaseRenewal(renewal);
    v1::Bookmark => |bookmark| AnyRequest::BookmarkStart(bookmark);
}
