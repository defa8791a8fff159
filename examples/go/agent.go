// An agent that holds a lease, serves a job, runs an effect once, and stops on a kill. Numbers refer to docs/reference/protocol.md.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"reflect"
	"strings"
	"sync"
	"time"

	pb "agent/tenure/v1"
	"github.com/google/uuid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var ttl, ttlMs, always, session, running = 6 * time.Second, int64(6000), context.Background(), "", sync.Map{}
var final = map[codes.Code]bool{codes.OK: true, codes.InvalidArgument: true, codes.NotFound: true, codes.FailedPrecondition: true,
	codes.PermissionDenied: true, codes.Unauthenticated: true, codes.Aborted: true, codes.OutOfRange: true, codes.Unimplemented: true,
	codes.AlreadyExists: true}

func call(ctx context.Context, method string, ask, answer any, c *grpc.ClientConn, try grpc.UnaryInvoker, o ...grpc.CallOption) error {
	for inDoubt := false; ; time.Sleep(ttl / 10) {
		for name, value := range map[string]string{"Tenant": "default", "SessionId": session, "RequestId": uuid.NewString()} { // 5
			if field := reflect.ValueOf(ask).Elem().FieldByName(name); field.IsValid() && !inDoubt {
				field.SetString(value)
			}
		}
		err := try(ctx, method, ask, answer, c, o...)
		if final[status.Code(err)] || ctx.Err() != nil {
			return err
		}
		inDoubt = inDoubt || status.Code(err) != codes.ResourceExhausted // 4: then retry the same request
	}
}

func must[A any](answer A, err error) A {
	if err != nil {
		log.Fatal(err) // after a restart, the agent opens a new session
	}
	return answer
}

func renew(sessions pb.SessionServiceClient, leases pb.LeaseServiceClient, end *time.Timer) { // 2
	for ; ; time.Sleep(ttl / 3) {
		sent := time.Now()
		news, err := sessions.RenewSession(always, &pb.RenewSessionRequest{})
		if err == nil && (len(news.LostLeases)+len(news.LostRuns) > 0 || !news.ToldAll) { // 3
			log.Fatal("what this process works on may be lost")
		} else if err == nil {
			end.Reset(time.Until(sent.Add(ttl * 99 / 100))) // 1
		}
		for _, run := range news.GetInterruptedRuns() {
			stop, _ := running.LoadOrStore(run.RunId, context.CancelFunc(func() {}))
			stop.(context.CancelFunc)()
		}
		for _, lease := range news.GetGrantedLeases() { // 9
			go leases.ReleaseLease(always, &pb.ReleaseLeaseRequest{Name: lease.Name, Token: lease.Token})
		}
	}
}

func work(ctx context.Context, records pb.DedupServiceClient, run *pb.Run) error {
	if err := exec.CommandContext(ctx, "sleep", "0"+string(run.Payload)).Run(); err != nil {
		return err
	}
	inDoubt := pb.OwnerLossPolicy_OWNER_LOSS_POLICY_UNKNOWN // without it, a crash would repeat the effect
	begun, err := records.BeginRecord(ctx, &pb.BeginRecordRequest{Key: run.IdempotencyKey, OwnerLoss: inDoubt, WaitMs: &ttlMs})
	if begun.GetOutcome() == pb.BeginOutcome_BEGIN_OUTCOME_NEW {
		log.Println("effect", run.Token, run.IdempotencyKey) // 6: a store that checks fencing tokens would reject a stale one
		_, err = records.CompleteRecord(always, &pb.CompleteRecordRequest{Key: run.IdempotencyKey, Attempt: begun.Record.Attempt})
	} else if err == nil && begun.Outcome != pb.BeginOutcome_BEGIN_OUTCOME_COMPLETED {
		err = status.Error(codes.Aborted, begun.Outcome.String())
	}
	return err
}

func connect() *grpc.ClientConn {
	address, _, _ := strings.Cut(os.Getenv("TENURE_ADDRESS"), ",") // the first of a list
	if address == "" {
		address = "unix:/run/tenure/tenure.sock"
	}
	log.Println("waiting for the sidecar at", address)
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 5 * time.Second}
	reconnect.Backoff.MaxDelay = time.Second // the default is two minutes

	timeout := grpc.WithDefaultServiceConfig(`{"methodConfig": [{"name": [{}], "timeout": "2s"}]}`) // 7
	return must(grpc.Dial(address, grpc.WithInsecure(), grpc.WithConnectParams(reconnect), timeout, grpc.WithUnaryInterceptor(call)))
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: agent JOB...")
	}
	sidecar := connect()
	sessions, leases, jobs := pb.NewSessionServiceClient(sidecar), pb.NewLeaseServiceClient(sidecar), pb.NewJobServiceClient(sidecar)
	// Wait out an outage here. Exiting again and again would make the supervisor back off.
	must(leases.ListLeases(always, &pb.ListLeasesRequest{PageSize: 1}))
	end := time.AfterFunc(ttl*99/100, func() { log.Fatal("the session may be lost") })
	info := &pb.AgentInfo{Labels: map[string]string{"pid": fmt.Sprint(os.Getpid())}}
	session = must(sessions.OpenSession(always, &pb.OpenSessionRequest{TtlMs: &ttlMs, Info: info})).Session.SessionId
	go renew(sessions, leases, end)
	for held := true; held; { // 5: a rejection is final, so each wait is a new request
		lease, err := leases.AcquireLease(always, &pb.AcquireLeaseRequest{Name: "serves/" + os.Args[1], WaitMs: &ttlMs})
		if held = status.Code(err) == codes.AlreadyExists; !held {
			must(lease, err)
		}
	}
	for {
		run := must(jobs.ClaimRun(always, &pb.ClaimRunRequest{Jobs: os.Args[1:], WaitMs: &ttlMs})).Run
		ctx, stop := context.WithCancel(always)
		running.Store(run.GetRunId(), stop)
		if run == nil { // nothing was due
		} else if _, err := jobs.GetRun(always, &pb.GetRunRequest{RunId: run.RunId}); err != nil { // 1: the run is already lost
		} else if err := work(ctx, pb.NewDedupServiceClient(sidecar), run); ctx.Err() != nil {
			log.Println(jobs.AcknowledgeInterrupt(always, &pb.AcknowledgeInterruptRequest{RunId: run.RunId, Token: run.Token})) // 8
		} else if err != nil {
			log.Println(jobs.FailRun(always, &pb.FailRunRequest{RunId: run.RunId, Token: run.Token, Error: err.Error(), Retryable: true}))
		} else {
			log.Println(jobs.CompleteRun(always, &pb.CompleteRunRequest{RunId: run.RunId, Token: run.Token}))
		}
		running.Delete(run.GetRunId())
	}
}
