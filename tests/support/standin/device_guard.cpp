// Tells torch of several devices, of which each thread has a current one. devices.py compiles and loads this file.

#include <c10/core/TensorImpl.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

namespace {

using c10::Device;
using c10::Stream;

constexpr auto kType = c10::DeviceType::PrivateUse1;
thread_local c10::DeviceIndex current = 0;
c10::DeviceIndex count = 1;

// Streams and events do nothing here, since streams.py models them.
struct Guard final : c10::impl::NoOpDeviceGuardImpl<kType> {
  c10::DeviceIndex deviceCount() const noexcept override { return count; }
  Device getDevice() const override { return Device(kType, current); }

  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < count, "invalid device ordinal");
    uncheckedSetDevice(device);
  }

  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current = device.index();
  }

  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const noexcept override {
    return Stream(Stream::DEFAULT, device.has_index() ? device : getDevice());
  }

  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void record(void**, const Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};

}  // namespace

extern "C" void register_guard(int devices) {
  count = static_cast<c10::DeviceIndex>(devices);
  c10::impl::DeviceGuardImplRegistrar(kType, new Guard());
}

// Unlike Tensor.set_, this gives the tensor the device of the storage.
extern "C" void set_storage(c10::TensorImpl* tensor, c10::StorageImpl* storage) {
  tensor->set_storage_keep_dtype(c10::Storage(c10::intrusive_ptr<c10::StorageImpl>::reclaim_copy(storage)));
}
