package bookmarks

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// No consumer receives the changes of these keys, or it would never catch up with its own commits.
const positionsPrefix = ".feed/"

var errReplaced = fmt.Errorf("%w: it was replaced by another one of the same name", ErrLost)
var errOvertaken = fmt.Errorf("%w: another program has acknowledged unhandled events", ErrLost)

// position is how far a consumer has come. docs/formats/checkpoint.md describes its encoding.
type position struct {
	bookmarkID int64
	// Zero until the list is complete.
	handled eventID
	// Where an incomplete list continues.
	nextKey []byte
}

// eventID is the revision of an event, and its number among the consumer's events of that revision, counted from 1.
type eventID struct {
	revision int64
	number   uint64
}

func endOf(revision int64) eventID {
	return eventID{revision, math.MaxUint64}
}

// next returns the ID of the following event, which has this revision.
func (id eventID) next(revision int64) eventID {
	if revision == id.revision {
		return eventID{revision, id.number + 1}
	}
	return eventID{revision, 1}
}

func (id eventID) isAfter(other eventID) bool {
	return id.revision > other.revision || id.revision == other.revision && id.number > other.number
}

func isPosition(key []byte) bool {
	return bytes.HasPrefix(key, []byte(positionsPrefix))
}

func (p position) isListing() bool {
	return p.handled == eventID{}
}

func (p position) encode() string {
	if p.nextKey != nil {
		return fmt.Sprintf("[%d,[0,0],%q]", p.bookmarkID, base64.StdEncoding.EncodeToString(p.nextKey))
	}
	return fmt.Sprintf("[%d,[%d,%d]]", p.bookmarkID, p.handled.revision, p.handled.number)
}

// readPosition reads the stored position, which must name the consumer's bookmark.
func (c *consumer) readPosition(ctx context.Context) error {
	response, err := c.do(ctx, clientv3.OpGet(c.positionKey))
	if err != nil {
		return fmt.Errorf("reading %q: %w", c.positionKey, err)
	}
	pairs := response.Get().Kvs
	if len(pairs) == 0 {
		return fmt.Errorf("%w: its position %q was deleted", ErrLost, c.positionKey)
	}
	var stored position
	handled := []any{&stored.handled.revision, &stored.handled.number}
	fields := []any{&stored.bookmarkID, &handled, &stored.nextKey}
	if err := json.Unmarshal(pairs[0].Value, &fields); err != nil || len(fields) < 2 || len(handled) != 2 {
		return fmt.Errorf("the value of %q is not a position", c.positionKey)
	}
	if stored.bookmarkID != c.bookmarkID {
		return errReplaced
	}
	c.position = stored
	c.positionRevision = pairs[0].ModRevision
	c.createRevision = pairs[0].CreateRevision
	return nil
}
