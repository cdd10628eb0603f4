//! Editing, browsing, signing in and operating in the console.

mod heavy {
    use serde_json::json;
    use torc_e2e::browser::{Browser, result_says};
    use torc_e2e::cluster::{Cluster, Node, Options};
    use torc_e2e::http::Request;

    #[track_caller]
    fn shows(browser: &mut Browser, selector: &str, text: &str) {
        let (selector, quoted) = (json!(selector), json!(text));
        browser.until(
            text,
            &format!("document.querySelector({selector})?.innerText.includes({quoted}) === true"),
        );
    }

    fn open_key(browser: &mut Browser, node: &Node, bucket: &str, key: &str) {
        browser.open(&format!("http://{}/#bucket={bucket}&key={key}", node.http));
        shows(browser, "#result .outcome", key);
    }

    fn put(browser: &mut Browser, outcome: &str) {
        browser.click("#put");
        browser.until(outcome, &result_says(outcome));
    }

    #[test]
    fn the_editor_loses_nothing() {
        if Browser::is_missing() {
            return;
        }
        let cluster = Cluster::start(1, Options::default());
        cluster.create_bucket_in_mode("carts", "siblings");
        cluster.create_linearizable_bucket("atomic");
        let (node, browser) = (&cluster.nodes[0], &mut Browser::start());
        for (key, value, typed) in [
            ("dir/binary", &b"\xff\0\r\n"[..], ""),
            ("dir/text", b"\xef\xbb\xbfa\r\nb\nc\rd", "e"),
        ] {
            let path = format!("/kv/default/{key}");
            let write = Request::put(&format!("{path}?ttl=1h"), value);
            node.ask(&write.header("content-type", "x/y")).unwrap();
            let before = node.ask(&Request::get(&path)).unwrap();
            open_key(browser, node, "default", key);
            browser.eval(&format!(
                "document.querySelector('#value').value += '{typed}'"
            ));
            put(browser, "Stored");
            let after = node.ask(&Request::get(&path)).unwrap();
            assert_eq!(after.body, [value, typed.as_bytes()].concat());
            assert_ne!(after.header("etag"), before.header("etag"));
            for name in ["content-type", "x-torc-expires"] {
                assert_eq!(after.header(name), before.header(name), "{name}");
            }
        }
        browser.click("#delete");
        browser.click("#cancel");
        shows(browser, "#list-note", "2 keys");
        browser.click("#crumbs button");
        shows(browser, "#keys .folder", "/");
        browser.click("#keys .folder");
        shows(browser, "#keys", "text");

        node.put("/kv/carts/cart", "tea");
        node.put("/kv/carts/cart", "<b>milk</b>");
        open_key(browser, node, "carts", "cart");
        shows(browser, ".siblings", "<b>milk</b>");
        browser.click(".siblings button");
        put(browser, "Stored 3 bytes");
        browser.fill("#value", "both");
        put(browser, "Stored 4 bytes");
        assert_eq!(node.get("/kv/carts/cart").unwrap(), b"both");

        node.put("/kv/atomic/shared?ttl=1h", "read");
        open_key(browser, node, "atomic", "shared");
        node.put("/kv/atomic/shared", "newer");
        put(browser, "412");
        assert_eq!(browser.complaints(), <&[String]>::default());
    }

    #[test]
    fn a_token_signs_in_to_the_console_and_the_api_docs() {
        const SECRET: &str = "a-secret-for-the-console";
        if Browser::is_missing() {
            return;
        }
        let cluster = Cluster::start(1, Options::default());
        let (node, browser) = (&cluster.nodes[0], &mut Browser::start());
        node.put("/kv/default/k", "private");
        let token = json!({"name": "ops", "role": "admin", "secret": SECRET}).to_string();
        for (path, body) in [("/tokens", token.as_str()), ("/auth/enable", "")] {
            let request = Request::new("POST", path)
                .header("content-type", "application/json")
                .header("authorization", &format!("Bearer {SECRET}"));
            let response = node.ask_admin(&request.body(body)).unwrap();
            assert!(response.status < 300, "{}", response.text());
        }
        let console = format!("http://{}/#bucket=default&key=k", node.http);
        browser.open(&console);
        shows(browser, "#health", "signed out");
        for (secret, selector, text) in [
            ("wrong", "#sign-in-note", "unknown"),
            (SECRET, "#result", "private"),
        ] {
            browser.fill("#token", secret);
            browser.click("#sign-in button");
            shows(browser, selector, text);
        }
        browser.open(&format!("http://{}/docs", node.http));
        for control in [".opblock-summary-control", ".try-out__btn", ".execute"] {
            browser.click(&format!(".opblock:has([data-path='/auth']) {control}"));
        }
        shows(browser, ".live-responses-table", "\"ops\"");
        browser.open(&console);
        shows(browser, "#sign-out", "ops");
        browser.click("#sign-out");
        shows(browser, "#health", "signed out");
        assert_eq!(browser.complaints(), <&[String]>::default());
    }

    #[test]
    fn an_operator_inspects_and_changes_the_cluster() {
        if Browser::is_missing() {
            return;
        }
        let mut cluster = Cluster::start(2, Options::default());
        let (node, browser) = (&cluster.nodes[0], &mut Browser::start());
        node.put("/kv/default/k?w=all", "v");
        browser.open(&format!("http://{}/", node.admin));
        shows(browser, "#health", "degraded");
        let reason = "needs 3 replicas, but the cluster has 2 nodes";
        shows(browser, "#verdict", reason);
        node.assert_command("status", 0, reason);
        shows(browser, "#buckets", "default");
        browser.until(
            "a latency",
            "parseFloat(document.querySelectorAll('#charts strong')[1]?.innerText) > 0",
        );
        browser.fill("#replica-key", "k");
        browser.click("#replica-form button");
        shows(browser, "#replicas", "holds");
        browser.fill("#change-to", "4321");
        for control in ["#change-form button", "#plan button", "#confirm"] {
            browser.click(control);
        }
        shows(browser, "#nodes", "4321");

        cluster.nodes[1].kill();
        shows(browser, "#health", "unavailable");
        for width in [1280, 390] {
            browser.look((width, 900), "light");
            browser.until("no clipped column", "[...document.querySelectorAll('html, .scroll')].every((e) => e.scrollWidth <= e.clientWidth)");
        }
        assert_eq!(browser.complaints(), <&[String]>::default());
    }
}
