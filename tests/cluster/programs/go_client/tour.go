package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// tour prints the same text for every new cluster: no ids, no terms and no times.
func tour(client *clientv3.Client) {
	keys(client)
	transactions(client)
	pages(client)
	watch(client)
	compaction(client)
	leases(client)
	mutex(client)
	election(client)
	stm(client)
	auth(client)
}

func keys(client *clientv3.Client) {
	first := must(client.Put(ctx, "a", "1")).Header.Revision
	fmt.Println("replaced:", must(client.Put(ctx, "a", "\x00\xff", clientv3.WithPrevKV())).PrevKv)
	fmt.Println("newest:", must(client.Get(ctx, "a")).Kvs)
	fmt.Println("older:", must(client.Get(ctx, "a", clientv3.WithRev(first))).Kvs)
	fmt.Println("deleted:", must(client.Delete(ctx, "a", clientv3.WithPrevKV())).PrevKvs)
	fmt.Println("empty key:", describeError(client.Put(ctx, "", "1")))
}

func transactions(client *clientv3.Client) {
	missing := clientv3.Compare(clientv3.CreateRevision("t"), "=", 0)
	put, get := clientv3.OpPut("t", "1"), clientv3.OpGet("t")
	for attempt := 0; attempt < 2; attempt++ {
		response := must(client.Txn(ctx).If(missing).Then(get, put).Else(get).Commit())
		fmt.Println("created:", response.Succeeded, response.Responses[0].GetResponseRange().Kvs)
	}
	fmt.Println("two puts of one key:", describeError(client.Txn(ctx).Then(put, put).Commit()))
}

// pages reads all pages at one revision, so a delete between them must not be visible.
func pages(client *clientv3.Client) {
	var revision int64
	for number := 0; number < 5; number++ {
		revision = must(client.Put(ctx, fmt.Sprint("page/", number), "x")).Header.Revision
	}
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd("page/"))
	for start, more := "page/", true; more; {
		page := must(client.Get(ctx, start, end, clientv3.WithLimit(2), clientv3.WithRev(revision)))
		fmt.Println("page:", page.Kvs, page.More)
		start, more = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", page.More
		must(client.Delete(ctx, "page/", clientv3.WithPrefix()))
	}
}

func watch(client *clientv3.Client) {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	from := clientv3.WithRev(must(client.Put(ctx, "w/a", "past")).Header.Revision)
	changes := client.Watch(watching, "w/", from, clientv3.WithPrefix(), clientv3.WithPrevKV())
	must(client.Put(ctx, "w/b", "present"))
	must(client.Delete(ctx, "w/", clientv3.WithPrefix()))
	for _, event := range receive(changes, 4) {
		fmt.Println("event:", event.Type, event.Kv, event.PrevKv)
	}
}

func compaction(client *clientv3.Client) {
	revision := must(client.Put(ctx, "c", "1")).Header.Revision
	must(client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	fmt.Println("second compaction:", describeError(client.Compact(ctx, revision)))
	fmt.Println("compacted read:", describeError(client.Get(ctx, "c", clientv3.WithRev(revision-1))))
	fmt.Println("future read:", describeError(client.Get(ctx, "c", clientv3.WithRev(revision+1))))
	response := <-client.Watch(ctx, "c", clientv3.WithRev(revision-1))
	fmt.Println("compacted watch:", response.Err(), response.CompactRevision)
}

func leases(client *clientv3.Client) {
	lease := must(client.Grant(ctx, 60)).ID
	must(client.Put(ctx, "leased", "1", clientv3.WithLease(lease)))
	fmt.Println("renewed for:", (<-must(client.KeepAlive(ctx, lease))).TTL)
	state := must(client.TimeToLive(ctx, lease, clientv3.WithAttachedKeys()))
	fmt.Printf("granted for: %d, keys: %s\n", state.GrantedTTL, state.Keys)
	must(client.Revoke(ctx, lease))
	fmt.Println("keys of a revoked lease:", must(client.Get(ctx, "leased")).Kvs)
	fmt.Println("renewal of a revoked lease:", describeError(client.KeepAliveOnce(ctx, lease)))
}

// mutex counts with a separate get and put. Without a working lock, some updates would be lost.
func mutex(client *clientv3.Client) {
	must(client.Put(ctx, "counter", "0"))
	inParallel(func() {
		session := must(concurrency.NewSession(client))
		lock := concurrency.NewMutex(session, "mutex")
		check(lock.Lock(ctx))
		must(client.Put(ctx, "counter", plusOne(value(client.Get(ctx, "counter")))))
		check(lock.Unlock(ctx))
		check(session.Close())
	})
	fmt.Println("counted with a mutex:", value(client.Get(ctx, "counter")))
}

func election(client *clientv3.Client) {
	first := concurrency.NewElection(must(concurrency.NewSession(client)), "election")
	second := concurrency.NewElection(must(concurrency.NewSession(client)), "election")
	candidates := client.Watch(ctx, "election/", clientv3.WithPrefix())
	check(first.Campaign(ctx, "first"))
	elected := make(chan error)
	go func() { elected <- second.Campaign(ctx, "second") }()
	receive(candidates, 2)
	check(first.Proclaim(ctx, "still first"))
	fmt.Println("leader:", value(first.Leader(ctx)))
	check(first.Resign(ctx))
	check(<-elected)
	fmt.Println("leader:", value(first.Leader(ctx)))
}

// stm counts with software transactional memory, which retries a transaction after a conflict.
func stm(client *clientv3.Client) {
	must(client.Put(ctx, "counter", "0"))
	inParallel(func() {
		must(concurrency.NewSTM(client, func(memory concurrency.STM) error {
			memory.Put("counter", plusOne(memory.Get("counter")))
			return nil
		}))
	})
	fmt.Println("counted with STM:", value(client.Get(ctx, "counter")))
}

func auth(client *clientv3.Client) {
	login := func(name, password string) (*clientv3.Client, error) {
		urls := client.Endpoints()
		return clientv3.New(clientv3.Config{Endpoints: urls, Username: name, Password: password})
	}
	for _, name := range []string{"root", "reader"} {
		must(client.RoleAdd(ctx, name))
		must(client.UserAdd(ctx, name, "secret"))
		must(client.UserGrantRole(ctx, name, name))
	}
	read := clientv3.PermissionType(clientv3.PermRead)
	must(client.RoleGrantPermission(ctx, "reader", "t", "", read))
	must(client.AuthEnable(ctx))
	fmt.Println("no user:", describeError(client.Get(ctx, "t")))
	fmt.Println("wrong password:", describeError(login("reader", "wrong")))
	reader := must(login("reader", "secret"))
	fmt.Println("permitted read:", value(reader.Get(ctx, "t")))
	fmt.Println("forbidden write:", describeError(reader.Put(ctx, "t", "2")))
	must(must(login("root", "secret")).AuthDisable(ctx))
	fmt.Println("without authentication:", value(client.Get(ctx, "t")))
}

// inParallel runs work in ten goroutines, and waits for all of them.
func inParallel(work func()) {
	var group sync.WaitGroup
	for number := 0; number < 10; number++ {
		group.Add(1)
		go func() {
			work()
			group.Done()
		}()
	}
	group.Wait()
}

// describeError includes the type, which shows whether the client recognized an etcd error.
func describeError(_ any, err error) string {
	return fmt.Sprintf("%v (%T)", err, err)
}

func value(response *clientv3.GetResponse, err error) string {
	return string(must(response, err).Kvs[0].Value)
}

func plusOne(number string) string {
	return strconv.Itoa(must(strconv.Atoi(number)) + 1)
}
