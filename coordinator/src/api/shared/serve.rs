//! Implements tonic's service traits by delegating to the methods of `Api`.

use futures_util::future::BoxFuture;

/// The future that a method of a service returns.
pub(crate) type Reply<'a, T> = BoxFuture<'a, Result<tonic::Response<T>, tonic::Status>>;

/// Implements a service from a list of its RPCs, each with the `Api` method that handles it. The
/// brackets list the service's associated stream types, each with the type of its items.
///
/// The methods have the signature that `async_trait` generates, but box their future in an inner
/// function, to save compile time. Under the lifetime bounds of that signature, rustc caches no
/// trait proofs, and would prove again for every `await` that the coordinator's whole state is
/// `Send`.
macro_rules! serve {
    ($service:ident [$($stream:ident = $item:ty),*] {
        $($name:ident: $request:ty => $response:ty = $function:ident;)+
    }) => {
        $(type $stream = $crate::sessions::ResponseStream<$item>;)*

        impl $service for $crate::api::Api {
            $(type $stream = $stream;)*

            $(
                fn $name<'api, 'call>(
                    &'api self,
                    request: tonic::Request<$request>,
                ) -> $crate::api::shared::serve::Reply<'call, $response>
                where
                    'api: 'call,
                    Self: 'call,
                {
                    fn call(
                        api: &$crate::api::Api,
                        request: tonic::Request<$request>,
                    ) -> $crate::api::shared::serve::Reply<'_, $response> {
                        Box::pin(async move {
                            let caller = $crate::api::auth::ApiCaller::from_request(&request);
                            let response = api.$function(&caller, request.into_inner()).await?;
                            Ok(tonic::Response::new(response))
                        })
                    }
                    call(self, request)
                }
            )+
        }
    };
}
pub(crate) use serve;
