package main

import (
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/h2c"
)

func main() {
	listener, err := net.Listen("tcp4", ":"+os.Getenv("PORT"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("ready")
	log.Fatal(http.Serve(listener, h2c.NewHandler(http.HandlerFunc(handle), &http2.Server{})))
}

func handle(response http.ResponseWriter, request *http.Request) {
	if request.URL.Path == "/refuse" {
		response.WriteHeader(413)
		fmt.Fprint(response, "refused")
		return
	}
	query := request.URL.Query()
	delay, _ := strconv.Atoi(query.Get("delay"))
	rate, _ := strconv.Atoi(query.Get("rate"))
	hints, _ := strconv.Atoi(query.Get("hints"))
	for ; hints > 0; hints-- {
		response.Header().Set("Link", "</hint.css>; rel=preload; as=style")
		response.WriteHeader(103)
	}
	time.Sleep(time.Duration(delay) * time.Millisecond)
	if request.Method == "POST" {
		digest := sha256.New()
		copyPaced(digest, request.Body, rate, query.Get("gate"))
		fmt.Fprintf(response, "%x", digest.Sum(nil))
	} else if file, err := os.Open(request.URL.Path[1:]); err == nil {
		defer file.Close()
		copyPaced(response, file, 0, query.Get("gate"))
	}
}

func copyPaced(to io.Writer, from io.Reader, rate int, gate string) {
	const chunk = 65536
	for total := chunk; ; total += chunk {
		if _, err := io.CopyN(to, from, chunk); err != nil {
			return
		}
		if rate > 0 {
			time.Sleep(chunk * time.Second / time.Duration(rate))
		}
		if gate != "" && total == 256*1024 {
			for err := os.WriteFile(gate, nil, 0o600); err == nil; _, err = os.Stat(gate) {
				time.Sleep(50 * time.Millisecond)
			}
		}
	}
}
