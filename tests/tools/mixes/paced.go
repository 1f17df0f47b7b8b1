// Calls whose client decides how fast it sends and reads. They use plain HTTP, because gRPC's library reads each message
// as fast as it arrives.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"syscall"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

const ticksPerSecond = 4

// A pace lets the first bytes pass at once and the rest at a rate, which may be 0. It ends when fast is closed.
type pace struct {
	firstBytes, bytesPerSecond int
	fast                       <-chan struct{}
}

type pacedReader struct {
	pace
	from    io.Reader
	allowed int
}

// limit returns from itself for the zero pace.
func (p pace) limit(from io.Reader) io.Reader {
	if p.fast == nil {
		return from
	}
	return &pacedReader{p, from, p.firstBytes}
}

func (r *pacedReader) Read(into []byte) (int, error) {
	for r.allowed == 0 {
		select {
		case <-r.fast:
			return r.from.Read(into)
		case <-time.After(time.Second / ticksPerSecond):
			r.allowed = r.bytesPerSecond / ticksPerSecond
		}
	}
	count, err := r.from.Read(into[:min(len(into), r.allowed)])
	r.allowed -= count
	return count, err
}

type pacedSocket struct {
	net.Conn
	reader io.Reader
}

func (s pacedSocket) Read(into []byte) (int, error) {
	return s.reader.Read(into)
}

// A pacedClient has one connection. It speaks gRPC, or JSON over HTTP/1.
type pacedClient struct {
	url, tenant string
	isJSON      bool
	// Whether a request hides its length.
	isChunked bool
	// Whether TCP holds the responses back. Otherwise the flow control of HTTP/2 does.
	isHeldByTCP      bool
	sending, reading pace
	transport        *http.Transport
}

// open prepares the connection, which ends with ctx.
func (c pacedClient) open(ctx context.Context) *pacedClient {
	c.transport = &http.Transport{MaxConnsPerHost: 1, DisableCompression: true, Protocols: new(http.Protocols)}
	c.transport.Protocols.SetHTTP1(c.isJSON)
	c.transport.Protocols.SetUnencryptedHTTP2(!c.isJSON)
	var dialer net.Dialer
	var socketPace pace
	if c.isHeldByTCP {
		dialer.Control, socketPace, c.reading = narrow, c.reading, pace{}
	} else if c.reading.fast != nil {
		c.transport.HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 16 << 10}
	}
	c.transport.DialContext = func(_ context.Context, network, address string) (net.Conn, error) {
		socket, err := dialer.DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { _ = socket.Close() })
		return pacedSocket{socket, socketPace.limit(socket)}, nil
	}
	return &c
}

// narrow gives a socket the segments of Ethernet and a small buffer. On loopback, the kernel would take megabytes.
func narrow(_, _ string, socket syscall.RawConn) (err error) {
	return errors.Join(socket.Control(func(descriptor uintptr) {
		err = errors.Join(syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_TCP, syscall.TCP_MAXSEG, 1460),
			syscall.SetsockoptInt(int(descriptor), syscall.SOL_SOCKET, syscall.SO_RCVBUF, 64<<10))
	}), err)
}

// encode returns the body of a request.
func (c *pacedClient) encode(request proto.Message) []byte {
	if c.isJSON {
		body, _ := protojson.Marshal(request)
		return body
	}
	body, _ := proto.MarshalOptions{}.MarshalAppend(binary.BigEndian.AppendUint32([]byte{0}, uint32(proto.Size(request))), request)
	return body
}

// call makes a unary call.
func (c *pacedClient) call(ctx context.Context, path string, body []byte, response proto.Message) error {
	return c.stream(ctx, path, body, response, func() bool { return true })
}

// stream decodes the messages of a call into response, for as long as wantsMore says so after each.
func (c *pacedClient) stream(ctx context.Context, path string, body []byte, response proto.Message, wantsMore func() bool) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+path, io.NopCloser(c.sending.limit(bytes.NewReader(body))))
	if err != nil {
		return err
	}
	if c.tenant != "" {
		request.Header.Set("daymark-tenant", c.tenant)
	}
	if !c.isJSON {
		request.Header.Set("content-type", "application/grpc")
		request.Header.Set("te", "trailers")
		request.Header.Set("grpc-timeout", fmt.Sprintf("%.0fS", hangTimeout.Seconds()))
	} else if !c.isChunked {
		request.ContentLength = int64(len(body))
	}
	reply, err := c.transport.RoundTrip(request)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	if c.isJSON {
		return decodeJSON(reply, response)
	}
	return decodeMessages(reply, c.reading.limit(reply.Body), response, wantsMore)
}

func decodeJSON(reply *http.Response, response proto.Message) error {
	body, err := io.ReadAll(reply.Body)
	if err != nil {
		return fmt.Errorf("%w after %d bytes: %w", errDropped, len(body), err)
	}
	if reply.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", reply.Status, body)
	}
	return protojson.Unmarshal(body, response)
}

func decodeMessages(reply *http.Response, body io.Reader, response proto.Message, wantsMore func() bool) error {
	// A call that fails at once has its status among the headers.
	status := func(name string) string { return reply.Header.Get(name) + reply.Trailer.Get(name) }
	for count := 0; ; count++ {
		var head [5]byte
		if _, err := io.ReadFull(body, head[:]); err == io.EOF && status("grpc-status") == "0" && count > 0 {
			return nil
		} else if err != nil {
			return fmt.Errorf("%w, with code %s: %s", err, status("grpc-status"), unescaped(status("grpc-message")))
		}
		// The buffer grows with what arrives, because most slow readers leave early.
		var message bytes.Buffer
		if got, err := io.CopyN(&message, body, int64(binary.BigEndian.Uint32(head[1:]))); err != nil {
			return fmt.Errorf("%w after %d bytes: %w: %s", errDropped, got, err, unescaped(status("grpc-message")))
		}
		if err := proto.Unmarshal(message.Bytes(), response); err != nil {
			return fmt.Errorf("%w: %w", errBroken, err)
		}
		if !wantsMore() {
			return nil
		}
	}
}

func unescaped(message string) string {
	if text, err := url.PathUnescape(message); err == nil {
		return text
	}
	return message
}
