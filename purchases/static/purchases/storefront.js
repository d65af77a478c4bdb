/* The demo shop. Its use of the client is at the top; the rest shows what the client does. */
(function () {
  "use strict";

  if (!window.Sekali) return; // The page says that a script has not loaded.

  var headers = { Authorization: "Bearer " + document.body.getAttribute("data-token") };
  var seen = kept("seen") || { requests: [], operations: [] };
  var newestCalls = {};
  var hasAnsweredBank = false;

  var shop = Sekali.client({
    namespace: "storefront",
    headers: headers,
    wait: 1,
    transport: orderTransport,
    onUpdate: showProgress,
    onEnd: function (operation) {
      if (operation.state === "done") end("Paid. The item is yours.", "good");
      else if (operation.state === "cancelled") endCancelled(operation.id);
      else if (operation.state !== "dead") endRefused(operation.error);
      else end("Out of retries, and you may have been charged. Replay the dead letter in the admin, then reload.", "bad");
    },
    onRetry: function () { $("retrying").hidden = false; },
    onError: function (problem) {
      // The page's token has expired, which says nothing about the order.
      if (problem.status === 401) say("Reload the page to see what has become of your order.");
      else endRefused(problem);
    }
  });

  $("buy").onclick = function () {
    var product = document.querySelector("[name=sku]:checked");
    // With the version, the shop charges only the price that this page shows.
    var order = { sku: product.value, expected_version: versionOf(product), payment_method: $("card").value };
    var other = openOrder();
    if (other) say("Another order is open: " + itemOf(other) + ". Nothing new was ordered. Finish it in its tab, or reload to see it here.", "bad");
    else submit(order, product.getAttribute("data-item"));
  };
  $("another").onclick = function () {
    // Another tab may have begun the next order, whose key must stay.
    if (shop.resume().map(keyOf).indexOf(seen.key) >= 0) shop.forget("order");
    keep("seen", null);
    location.reload();
  };

  $("unloaded").hidden = true;
  $("choices").disabled = $("lose").disabled = $("down").disabled = false;
  $("lose").checked = kept("lose") === true;
  seen.requests.forEach(function (request) { request.outcome = request.outcome || "interrupted"; });
  var open = shop.resume()[0];
  if (open) begin(open, true);
  else if (seen.result) restore();
  // Another tab has finished this order, or localStorage is forbidden.
  else if (seen.order) submit(seen.order, seen.item, { "Idempotency-Key": seen.key });

  // The URL's fragment is never sent. It keeps the name and the amount with the order, for every tab.
  function submit(order, item, ownHeaders) {
    begin(shop.submit("order", "/api/v1/purchases#" + encodeURIComponent(item || ""), order, ownHeaders));
  }

  function itemOf(action) { return decodeURIComponent(action.url.split("#")[1] || "") || JSON.parse(action.body).sku; }

  // A second client looks, because a client remembers each order that it has resumed.
  function openOrder() {
    var onlooker = Sekali.client({ namespace: "storefront" });
    var action = onlooker.resume()[0];
    onlooker.stop();
    return action;
  }

  function keyOf(action) { return action.headers ? action.headers["Idempotency-Key"] : action.key; }

  function versionOf(product) { return Number(product.getAttribute("data-version")); }

  function begin(action, isResumed) {
    if (seen.key !== keyOf(action)) seen = { key: keyOf(action), isFromElsewhere: isResumed, requests: [], operations: [] };
    seen.item = itemOf(action);
    seen.order = JSON.parse(action.body);
    seen.result = null;
    showOrder();
    say("Sending your order…");
  }

  function restore() {
    showOrder();
    end(seen.result.text, seen.result.tone);
  }

  // An order can end between two taps, so only "Start another order" enables Buy again.
  function showOrder() {
    Array.prototype.forEach.call(document.getElementsByName("sku"), function (product) {
      product.checked = product.value === seen.order.sku;
      if (product.checked) $("changed").hidden = versionOf(product) === seen.order.expected_version;
    });
    $("card").value = seen.order.payment_method;
    $("choices").disabled = true;
    $("elsewhere").hidden = !seen.isFromElsewhere;
    if (seen.operations.length) {
      $("charges").textContent = "…";
      count();
    }
    list();
  }

  function showProgress(operation) {
    var challengeUrl = operation.waiting && operation.waiting.detail && operation.waiting.detail.url;
    var wasHidden = $("challenge").hidden;
    // The operation runs for a moment whenever it polls the gateway. The buttons stay meanwhile.
    if (operation.state !== "running") $("challenge").hidden = !challengeUrl || hasAnsweredBank;
    if (challengeUrl) $("challenge").setAttribute("data-url", challengeUrl);
    if (challengeUrl || !$("challenge").hidden) say("Waiting for your bank.");
    else if (operation.state === "pending" && operation.attempts) say("Not paid yet. The worker will try again.");
    else say("Accepted. The payment is in progress…");
    if (wasHidden && !$("challenge").hidden) reveal("challenge");
  }

  function endRefused(problem) {
    var hasChanged = /:precondition_failed$/.test(problem.type);
    if (hasChanged) end("The price or the name has changed. Nothing was charged. Start another order to see the change.", "bad");
    else end(problem.detail || "The order was refused.", "bad");
  }

  // A purchase has the id of its operation. An order that never began has no purchase.
  function findPurchase(id, then) { call("purchase", "GET", "/api/v1/purchases/" + id, null, then); }

  function endCancelled(id) {
    findPurchase(id, function (purchase) {
      end(purchase && purchase.state === "refunded" ? "Cancelled. Your payment was refunded." : "Cancelled.", "bad");
    });
  }

  function end(text, tone) {
    seen.result = { text: text, tone: tone };
    keep("seen", seen);
    $("challenge").hidden = true;
    $("another").hidden = false;
    say((seen.item || seen.order.sku) + ": " + text, tone);
    if (seen.operations.length) findPurchase(seen.operations[seen.operations.length - 1], showPurchase);
  }

  function showPurchase(purchase) {
    $("purchase").hidden = !purchase;
    $("purchase-id").textContent = purchase ? purchase.id : "";
  }

  // Only the order's own responses reach this function.
  function say(text, tone) {
    $("retrying").hidden = true;
    if ($("status").textContent === text) return;
    $("status").textContent = text;
    $("status").className = tone || "";
    if (tone || !seen.operations.length) reveal("status-box");
  }

  function reveal(id) { $(id).scrollIntoView({ block: "nearest" }); }

  function $(id) { return document.getElementById(id); }

  // What this tab has seen survives a reload, unless the browser forbids storage.
  function kept(name) {
    try {
      return JSON.parse(sessionStorage.getItem("storefront:" + name));
    } catch (error) {
      return null;
    }
  }

  function keep(name, value) {
    try {
      sessionStorage.setItem("storefront:" + name, JSON.stringify(value));
    } catch (error) {
      // The page works without it.
    }
  }

  function list() {
    keep("seen", seen);
    $("key").textContent = seen.key;
    $("requests").textContent = seen.requests.length;
    $("operations").textContent = seen.operations.length;
    $("log").textContent = "";
    seen.requests.forEach(function (request, index) {
      var line = $("log").insertBefore(document.createElement("li"), $("log").firstChild);
      line.textContent = index + 1 + ". " + request.what;
      var outcome = line.appendChild(document.createElement("span"));
      outcome.textContent = request.outcome || "";
      outcome.className = request.arrived ? "good" : "bad";
    });
  }

  function isDropped(number) { return $("lose").checked && number % 4 !== 0; }

  function orderTransport(request, done) {
    var sent = { what: request.method + (request.body ? " /purchases" : " status") };
    var number = seen.requests.push(sent);
    list();
    return Sekali.xhr(request, function (response) {
      var isLost = !response || isDropped(number);
      var text = response ? String(response.status) : "no response";
      if (response && (response.status === 200 || response.status === 202)) {
        var operation = JSON.parse(response.text);
        text += " " + operation.state + (response.header("Idempotent-Replayed") ? ", replayed" : "");
        if (seen.operations.indexOf(operation.id) < 0) seen.operations.push(operation.id);
        if (operation.finished_at) $("charges").textContent = "…";
        count();
      }
      sent.outcome = text + (response && isLost ? ", lost" : "");
      sent.arrived = !isLost;
      list();
      done(isLost ? null : response);
    });
  }

  function count() {
    call("count", "GET", "sandbox?operation=" + seen.operations[0], null, function (sandbox) {
      function having(status) {
        return sandbox.charges.filter(function (charge) { return charge.status === status; }).length;
      }
      $("charges").textContent = sandbox ? having("succeeded") + having("refunded") : "?";
      $("refunded").hidden = !(sandbox && having("refunded"));
    });
  }

  // Repeats a request until it gets a response, or a newer call with this name replaces it.
  // `then` gets the JSON, or null for a 4xx.
  function call(name, method, url, data, then) {
    var all = { Authorization: headers.Authorization, "Content-Type": "application/json" };
    var request = { method: method, url: url, headers: all, body: data && JSON.stringify(data) };
    var mine = newestCalls[name] = {};
    (function send(number) {
      if (newestCalls[name] !== mine) return;
      var timeout = setTimeout(Sekali.xhr(request, function (response) {
        clearTimeout(timeout);
        var mustRepeat = !response || isDropped(number) || response.status === 429 || response.status >= 500;
        if (mustRepeat) setTimeout(function () { send(number + 1); }, Math.min(250 * number, 5000));
        else if (newestCalls[name] === mine) then(response.status === 200 ? JSON.parse(response.text) : null);
      }), 15000);
    })(1);
  }

  $("approve").onclick = $("reject").onclick = function () {
    var approve = this.id === "approve";
    hasAnsweredBank = $("challenge").hidden = true;
    // A 4xx means that the bank has its answer already, and the order's status will show the result.
    call("bank", "GET", $("challenge").getAttribute("data-url"), null, function (action) {
      // With Stripe: stripe.handleNextAction({ clientSecret: action.client_secret })
      if (action) call("bank", "POST", "sandbox", { client_secret: action.client_secret, approve: approve }, function () {});
    });
  };
  $("lose").onchange = function () { keep("lose", this.checked); };
  $("down").onchange = function () {
    var isDown = this.checked;
    $("switching").hidden = false;
    call("down", "PATCH", "sandbox", { gateway: isDown ? { mode: "error", reads: true } : {} }, function (faults) {
      $("switching").hidden = true;
      if (!faults) $("down").checked = !isDown;
    });
  };
  // The gateway remembers this switch itself, for every tab.
  call("down", "GET", "sandbox", null, function (sandbox) { $("down").checked = Boolean(sandbox && sandbox.down); });
})();
