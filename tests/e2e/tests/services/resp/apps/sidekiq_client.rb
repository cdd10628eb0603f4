# Puts jobs into the Sidekiq queue that the argument names, waits for a worker to run them, and prints the outcome.

require "json"
require "timeout"
require_relative "sidekiq_jobs"
require "sidekiq/api"

queue = ARGV.fetch(0)
AddJob.set(queue: queue).perform_async(queue, "plain", 1, 2)
AddJob.set(queue: queue).perform_in(1, queue, "scheduled", 20, 22)
Sidekiq::Client.push_bulk("class" => AddJob, "queue" => queue, "args" => [1, 2].map { |n| [queue, "bulk-#{n}", n, n] })
FlakyJob.set(queue: queue).perform_async(queue)
FailingJob.set(queue: queue).perform_async

results = dead = worker = nil
Timeout.timeout(60) do
  loop do
    results = Sidekiq.redis { |redis| redis.hgetall("#{queue}:results") }
    dead = Sidekiq::DeadSet.new.select { |job| job.queue == queue }
    worker = Sidekiq::ProcessSet.new.find { |process| process["queues"].include?(queue) }
    break if results.size == 5 && dead.any? && worker

    sleep 0.1
  end
end

puts JSON.generate(
  results: results,
  dead: dead.map { |job| job["error_message"] },
  concurrency: worker["concurrency"],
  queued: Sidekiq::Queue.new(queue).size
)
