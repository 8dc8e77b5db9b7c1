// Tests mökv with the storage layer and watch cache of the Kubernetes API server. The test creates, lists, watches
// and deletes objects, and kills the leader along the way.
//
// usage: machinery ENDPOINTS PID-OF-LEADER
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/apis/example/install"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/registry/generic/registry"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
)

const (
	objects  = 10_000
	callers  = 32
	pageSize = 500
	prefix   = "/pods/"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func open(endpoints []string) (storage.Interface, func()) {
	scheme := runtime.NewScheme()
	install.Install(scheme)
	codec := serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)
	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.ServerList = endpoints
	key := func(object runtime.Object) (string, error) {
		pod, err := meta.Accessor(object)
		return prefix + pod.GetName(), err
	}
	attributes := func(object runtime.Object) (labels.Set, fields.Set, error) {
		pod, err := meta.Accessor(object)
		return pod.GetLabels(), fields.Set{"metadata.name": pod.GetName()}, err
	}
	opened, destroy, err := registry.StorageWithCacher()(
		config.ForResource(schema.GroupResource{Resource: "pods"}), prefix, key,
		func() runtime.Object { return &example.Pod{} }, func() runtime.Object { return &example.PodList{} },
		attributes, nil, nil)
	check(err)
	// Wait for the watch cache to finish its initial list.
	for deadline := time.Now().Add(time.Minute); opened.ReadinessCheck() != nil; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			log.Fatal(opened.ReadinessCheck())
		}
	}
	return opened, destroy
}

// each calls do for every object concurrently. Failed calls are retried, because they are expected during an
// election.
func each(what string, do func(name string) error) {
	var next, failures atomic.Int64
	var all sync.WaitGroup
	for range callers {
		all.Go(func() {
			for number := next.Add(1); number <= objects; number = next.Add(1) {
				name := fmt.Sprintf("pod-%05d", number)
				for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
					err := do(name)
					if err == nil {
						break
					}
					failures.Add(1)
					if time.Now().After(deadline) {
						log.Fatalf("%s %s: %v", what, name, err)
					}
				}
			}
		})
	}
	all.Wait()
	fmt.Printf("Kubernetes' storage: %d objects were %s, %d calls were repeated\n", objects, what, failures.Load())
}

func main() {
	log.SetFlags(log.Lshortfile)
	leader, err := strconv.Atoi(os.Args[2])
	check(err)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	store, destroy := open(strings.Split(os.Args[1], ","))
	defer destroy()

	var list example.PodList
	everything := storage.ListOptions{Predicate: storage.Everything, Recursive: true}
	check(store.GetList(ctx, prefix, everything, &list))
	everything.ResourceVersion = list.ResourceVersion
	events, err := store.Watch(ctx, prefix, everything)
	check(err)
	var seen sync.WaitGroup
	seen.Go(func() { follow(events) })

	time.AfterFunc(time.Second, func() { check(syscall.Kill(leader, syscall.SIGKILL)) })
	each("created", func(name string) error {
		pod := &example.Pod{ObjectMeta: metav1.ObjectMeta{Name: name}}
		err := store.Create(ctx, prefix+name, pod, &example.Pod{}, 0)
		// Treat "already exists" as success, because an earlier attempt may have been applied without a response.
		if storage.IsExist(err) {
			return nil
		}
		return err
	})
	pages(ctx, store)
	// A list without a resource version is served from the cache, but must still include the latest write.
	list = example.PodList{}
	check(store.GetList(ctx, prefix, storage.ListOptions{Predicate: storage.Everything, Recursive: true}, &list))
	if len(list.Items) != objects {
		log.Fatalf("a list right after the last write has %d of %d objects", len(list.Items), objects)
	}
	each("deleted", func(name string) error {
		valid := storage.ValidateAllObjectFunc
		err := store.Delete(ctx, prefix+name, &example.Pod{}, nil, valid, nil, storage.DeleteOptions{})
		if storage.IsNotFound(err) {
			return nil
		}
		return err
	})
	seen.Wait()
	fmt.Println("Kubernetes' storage: each was seen by the watch once when it came, and once when it went")
}

// follow consumes watch events until every object has been created and deleted.
func follow(events watch.Interface) {
	there := map[string]bool{}
	gone := 0
	for event := range events.ResultChan() {
		if event.Type == watch.Bookmark {
			continue
		}
		pod, err := meta.Accessor(event.Object)
		check(err)
		added := event.Type == watch.Added
		if there[pod.GetName()] == added {
			log.Fatalf("%s %s comes at the wrong time", event.Type, pod.GetName())
		}
		there[pod.GetName()] = added
		if !added {
			gone++
		}
		if gone == objects {
			events.Stop()
			return
		}
	}
	log.Fatal("the watch has ended")
}

func pages(ctx context.Context, store storage.Interface) {
	listed, next := 0, ""
	for {
		predicate := storage.SelectionPredicate{
			Label: labels.Everything(), Field: fields.Everything(), GetAttrs: storage.Everything.GetAttrs, Limit: pageSize, Continue: next,
		}
		var page example.PodList
		check(store.GetList(ctx, prefix, storage.ListOptions{Predicate: predicate, Recursive: true}, &page))
		listed += len(page.Items)
		if next = page.Continue; next == "" {
			break
		}
	}
	if listed != objects {
		log.Fatalf("%d of %d objects were listed", listed, objects)
	}
}
