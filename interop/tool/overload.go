package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	overloadConnections = 16
	// A request is cancelled this long after it was sent, as by etcdctl.
	overloadTimeout = 5 * time.Second
	// The size of one write to the socket.
	overloadBatchBytes = 256 << 10
	frameBytesMax      = 16 << 10
)

// An overloadKind is a request that is sent again and again.
type overloadKind struct {
	path string
	// The in-flight requests of a connection that keep a member busy.
	inFlight int
	// A stream counts as served after this many bytes. 0 means that the call is unary.
	streamBytes int
	request     func(n int) proto.Message
}

var overloadKinds = map[string]overloadKind{
	"puts": {"KV/Put", 64, 0, func(n int) proto.Message {
		return &pb.PutRequest{Key: fmt.Appendf(nil, "put/%d", n), Value: []byte(value256)}
	}},
	"transactions": {"KV/Txn", 4, 0, func(n int) proto.Message {
		var txn pb.TxnRequest
		for i := range 100 {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "txn/%d/%d", n, i), Value: []byte(value256)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		return &txn
	}},
	"leases": {"Lease/LeaseGrant", 64, 0, func(int) proto.Message { return &pb.LeaseGrantRequest{TTL: 2} }},
	"lists": {"KV/Range", 1, 0, func(int) proto.Message {
		return &pb.RangeRequest{Key: []byte("list/"), RangeEnd: []byte("list0")}
	}},
	"watches": {"Watch/Watch", 16, 200 * listValueBytes, func(int) proto.Message {
		create := &pb.WatchCreateRequest{Key: []byte("list/"), RangeEnd: []byte("list0"), StartRevision: listKeys - 200}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	}},
}

// overload sends requests at a fixed rate, whether or not the member responds. Without a rate, it waits for the responses
// and so measures the capacity. It writes HTTP/2 frames itself, because a gRPC library is slower than the member.
//
// It prints the number of requests with each result, and fails for an error that is not one of etcd's errors for overload.
// Lists and watches read the keys of the command lists.
func overload(args []string) error {
	c := newCommon("overload")
	name := c.flags.String("kind", "", "puts, transactions, leases, lists or watches")
	rate := c.flags.Float64("rate", 0, "requests per second")
	span := c.flags.Duration("for", 10*time.Second, "no request is sent after this time")
	if err := c.flags.Parse(args); err != nil {
		return err
	}
	kind, known := overloadKinds[*name]
	if !known {
		return fmt.Errorf("unknown kind %q", *name)
	}
	messages := make([][]byte, 1000)
	for n := range messages {
		encoded, _ := proto.Marshal(kind.request(n))
		messages[n] = append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(encoded))), encoded...)
	}
	start, ended := time.Now(), make(chan *overloader)
	for range overloadConnections {
		conn, err := net.Dial("tcp", strings.TrimPrefix(*c.endpoint, "http://"))
		if err != nil {
			return err
		}
		defer conn.Close()
		o := &overloader{
			kind: kind, messages: messages, conn: conn, results: map[string]float64{},
			open: map[uint32]int{}, nextID: 1, window: 65535, streamsMax: math.MaxInt,
		}
		go func() { o.fail(o.read()) }()
		go func() {
			o.fail(o.write(*rate/overloadConnections, start, *span))
			ended <- o
		}()
	}
	results := map[string]float64{"served": 0, "refused": 0, "timed_out": 0, "offered": math.Round(*rate * span.Seconds())}
	for range overloadConnections {
		o := <-ended
		o.Lock()
		if o.err != nil {
			return o.err
		}
		for result, count := range o.results {
			results[result] += count
		}
	}
	results["seconds"] = time.Since(start).Seconds()
	return json.NewEncoder(os.Stdout).Encode(results)
}

// An overloader is one connection. Only its writer writes to the socket.
type overloader struct {
	kind     overloadKind
	messages [][]byte
	conn     net.Conn

	sync.Mutex
	output             []byte
	open               map[uint32]int // the received bytes by stream ID
	nextID             uint32
	batches            []sentBatch
	window, streamsMax int
	results            map[string]float64
	err                error
}

// A sentBatch has the stream IDs from first up to, but not including, end.
type sentBatch struct {
	at         time.Time
	first, end uint32
}

func (o *overloader) fail(err error) {
	o.Lock()
	defer o.Unlock()
	if o.err == nil {
		o.err = err
	}
}

func (o *overloader) frame(kind http2.FrameType, flags http2.Flags, id uint32, payload []byte) {
	o.output = binary.BigEndian.AppendUint32(o.output, uint32(len(payload))<<8|uint32(kind))
	o.output = binary.BigEndian.AppendUint32(append(o.output, byte(flags)), id)
	o.output = append(o.output, payload...)
}

func (o *overloader) numberFrame(kind http2.FrameType, id, number uint32) {
	o.frame(kind, 0, id, binary.BigEndian.AppendUint32(nil, number))
}

// headerBlocks returns the headers of the first request, and the compressed form for all later ones.
func (o *overloader) headerBlocks() (blocks [2][]byte) {
	var buffer bytes.Buffer
	encoder := hpack.NewEncoder(&buffer)
	for i := range blocks {
		for _, field := range [][2]string{
			{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb." + o.kind.path},
			{":authority", "localhost"}, {"content-type", "application/grpc"}, {"te", "trailers"},
			{"grpc-timeout", fmt.Sprintf("%dm", overloadTimeout.Milliseconds())},
		} {
			encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
		}
		blocks[i] = bytes.Clone(buffer.Next(buffer.Len()))
	}
	return blocks
}

// write sends the requests that are due, until all have ended.
func (o *overloader) write(rate float64, start time.Time, span time.Duration) error {
	blocks := o.headerBlocks()
	o.conn.SetWriteDeadline(start.Add(span + time.Minute))
	hello := bytes.NewBufferString(http2.ClientPreface)
	framer := http2.NewFramer(hello, nil)
	framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30})
	framer.WriteWindowUpdate(0, 1<<30)
	pending := hello.Bytes()
	for {
		if _, err := o.conn.Write(pending); err != nil {
			return err
		}
		if len(pending) < overloadBatchBytes {
			time.Sleep(time.Millisecond)
		}
		o.Lock()
		now := time.Now()
		elapsed := now.Sub(start)
		o.cancelBefore(now.Add(-overloadTimeout))
		due := o.kind.inFlight - len(o.open)
		if rate > 0 {
			due = int(rate*elapsed.Seconds()) - int(o.nextID/2)
		}
		if elapsed < span {
			o.addRequests(due, blocks, now)
		}
		isDone := o.err != nil || elapsed >= span && len(o.open) == 0
		pending, o.output = o.output, pending[:0]
		o.Unlock()
		if isDone {
			return nil
		}
	}
}

// addRequests adds up to count requests to the output, as far as the member's flow control allows.
func (o *overloader) addRequests(count int, blocks [2][]byte, now time.Time) {
	first := o.nextID
	for ; count > 0 && len(o.output) < overloadBatchBytes && len(o.open) < o.streamsMax; count-- {
		id, message := o.nextID, o.messages[int(o.nextID/2)%len(o.messages)]
		if len(message) > o.window {
			break
		}
		o.nextID, o.window, o.open[id] = id+2, o.window-len(message), 0
		o.frame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, id, blocks[min(id/2, 1)])
		for ; len(message) > frameBytesMax; message = message[frameBytesMax:] {
			o.frame(http2.FrameData, 0, id, message[:frameBytesMax])
		}
		flags := http2.FlagDataEndStream
		if o.kind.streamBytes > 0 {
			flags = 0
		}
		o.frame(http2.FrameData, flags, id, message)
	}
	o.batches = append(o.batches, sentBatch{now, first, o.nextID})
}

func (o *overloader) cancelBefore(limit time.Time) {
	for ; len(o.batches) > 0 && o.batches[0].at.Before(limit); o.batches = o.batches[1:] {
		for id := o.batches[0].first; id < o.batches[0].end; id += 2 {
			if o.end(id, "timed_out") {
				o.numberFrame(http2.FrameRSTStream, id, uint32(http2.ErrCodeCancel))
			}
		}
	}
}

// end counts the result of a request, and returns whether the request was still open.
func (o *overloader) end(id uint32, result string) bool {
	_, isOpen := o.open[id]
	if isOpen {
		delete(o.open, id)
		o.results[result]++
	}
	return isOpen
}

// overloadResults has the meaning of each expected value of the trailer grpc-message.
var overloadResults = map[string]string{
	"":                              "served",
	"etcdserver: too many requests": "refused",
	"etcdserver: request timed out": "timed_out",
	"context deadline exceeded":     "timed_out",
	"etcdserver: leader changed":    "refused",
}

func (o *overloader) read() error {
	framer := http2.NewFramer(nil, bufio.NewReaderSize(o.conn, 256<<10))
	framer.SetReuseFrames()
	var message string
	decoder := hpack.NewDecoder(4096, func(field hpack.HeaderField) {
		if field.Name == "grpc-message" {
			message = field.Value
		}
	})
	for received := 0; ; {
		frame, err := framer.ReadFrame()
		if err != nil {
			return err
		}
		id := frame.Header().StreamID
		o.Lock()
		switch frame := frame.(type) {
		case *http2.HeadersFrame:
			message = ""
			_, err = decoder.Write(frame.HeaderBlockFragment())
			if result, known := overloadResults[message]; !known {
				err = fmt.Errorf("unexpected error: %s", message)
			} else if frame.StreamEnded() {
				o.end(id, result)
			}
		case *http2.DataFrame:
			if received += len(frame.Data()); received > 1<<20 {
				o.numberFrame(http2.FrameWindowUpdate, 0, uint32(received))
				received = 0
			}
			o.receive(id, len(frame.Data()))
		default:
			err = o.handleControl(frame)
		}
		o.Unlock()
		if err != nil {
			return err
		}
	}
}

func (o *overloader) receive(id uint32, bytes int) {
	before, isOpen := o.open[id]
	if !isOpen || o.kind.streamBytes == 0 {
		return
	}
	if o.open[id] = before + bytes; before+bytes >= o.kind.streamBytes {
		o.end(id, "served")
		o.numberFrame(http2.FrameRSTStream, id, uint32(http2.ErrCodeCancel))
	}
}

func (o *overloader) handleControl(frame http2.Frame) error {
	switch frame := frame.(type) {
	case *http2.WindowUpdateFrame:
		if frame.StreamID == 0 {
			o.window += int(frame.Increment)
		}
	case *http2.SettingsFrame:
		if limit, ok := frame.Value(http2.SettingMaxConcurrentStreams); ok {
			o.streamsMax = int(limit)
		}
		if !frame.IsAck() {
			o.frame(http2.FrameSettings, http2.FlagSettingsAck, 0, nil)
		}
	case *http2.PingFrame:
		if !frame.IsAck() {
			o.frame(http2.FramePing, http2.FlagPingAck, 0, frame.Data[:])
		}
	case *http2.RSTStreamFrame:
		if frame.ErrCode == http2.ErrCodeCancel { // etcd does this when a call's deadline has passed.
			o.end(frame.StreamID, "timed_out")
			break
		}
		// The member may not have read the reset of an earlier stream yet, and then counts it as open.
		if o.end(frame.StreamID, "refused") && frame.ErrCode != http2.ErrCodeRefusedStream {
			return fmt.Errorf("the member has reset a stream: %v", frame.ErrCode)
		}
	case *http2.GoAwayFrame:
		return fmt.Errorf("the member has closed the connection: %v", frame.ErrCode)
	}
	return nil
}
