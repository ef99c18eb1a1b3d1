package example

import (
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
)

func TestSiteIsServed(t *testing.T) {
	address, err := exec.Command("fleetbox", "port", "web", "8080").Output()
	if err != nil {
		t.Fatal("run this under `fleetbox test`: ", err)
	}
	response, err := http.Get("http://" + strings.TrimSpace(string(address)))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	if body, _ := io.ReadAll(response.Body); string(body) != "hello\n" {
		t.Fatalf("got %q", body)
	}
}
